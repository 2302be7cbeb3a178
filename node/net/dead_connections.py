"""Asks Linux whether the other end of a TCP connection is still there. Other systems get only their own keepalive."""

import asyncio
import math
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

PROBES: Final = 4
_TCP_INFO: Final = struct.Struct("=BxBB40xI4xII")
_ESTABLISHED = 1
_CLOSED = 7
_CLOSE_WAIT = 8
_TCP_RTO_MAX_MS: Final = 44
_IDLE_SECONDS_MAX: Final = 32_767
_TLS_HANDSHAKE: Final = b"\x16"


class _TcpInfo(NamedTuple):
    """Fields of `tcp_info` in linux/tcp.h."""

    state: int = _ESTABLISHED
    retransmits: int = 0
    unanswered_probes: int = 0
    data_sent_ms_ago: int = 0
    data_received_ms_ago: int = 0
    ack_received_ms_ago: int = 0


def _info_of(connected: socket.socket) -> _TcpInfo:
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            return _TcpInfo(*_TCP_INFO.unpack(connected.getsockopt(socket.SOL_TCP, socket.TCP_INFO, _TCP_INFO.size)))
    return _TcpInfo()


def is_abandoned_handshake(connected: socket.socket, first_bytes: bytes) -> bool:
    """Whether a client has begun TLS and left since. Answering it would cost a key exchange and a signature."""
    return first_bytes.startswith(_TLS_HANDSHAKE) and _info_of(connected).state in (_CLOSED, _CLOSE_WAIT)


class Keepalive:
    """Probes a connection after `seconds` of silence, and ends it within twice that if the other machine is gone.

    The kernel's keepalive rests while there is data to send, so this looks too, and calls `on_dead`.
    TCP_USER_TIMEOUT would also end the connection of a live client that is too busy to read.
    """

    def __init__(self, transport: asyncio.BaseTransport, seconds: float, on_dead: Callable[[], None]) -> None:
        self._transport = transport
        self._step_seconds = seconds / PROBES
        self._silent_ms_max = 1000 * (2 * seconds - self._step_seconds)
        self._timer = asyncio.get_running_loop().call_later(self._step_seconds, self._check, on_dead)
        """Only the timer refers to `on_dead`, so `cancel` lets go of the connection."""
        if transport.is_closing():
            return
        connected = transport.get_extra_info("socket")
        self._socket = connected
        with suppress(OSError):
            connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if sys.platform == "linux":
                connected.setsockopt(socket.SOL_TCP, socket.TCP_KEEPIDLE, min(math.ceil(seconds), _IDLE_SECONDS_MAX))
                connected.setsockopt(socket.SOL_TCP, socket.TCP_KEEPINTVL, max(1, int(self._step_seconds)))
                connected.setsockopt(socket.SOL_TCP, socket.TCP_KEEPCNT, 2 * PROBES)  # `_check` comes first
                # Before Linux 6.15 this fails, and the probes of a full window come up to two minutes apart.
                connected.setsockopt(socket.SOL_TCP, _TCP_RTO_MAX_MS, min(max(1000, int(500 * seconds)), 120_000))

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self, on_dead: Callable[[], None]) -> None:
        if self._transport.is_closing():
            return
        info = _info_of(self._socket)
        silent_ms = min(info.data_received_ms_ago, info.ack_received_ms_ago)
        resent = info.retransmits if info.data_sent_ms_ago < silent_ms else 0
        # One unanswered packet may be lost, or still on its way.
        if silent_ms >= self._silent_ms_max and max(resent, info.unanswered_probes) > 1:
            on_dead()
        else:
            self._timer = asyncio.get_running_loop().call_later(self._step_seconds, self._check, on_dead)
