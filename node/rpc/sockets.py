"""The sockets that gRPC has accepted, as Linux tells of them: gRPC offers no way to see or to end a connection."""

from __future__ import annotations

import ctypes
import socket
import struct
import sys
from collections.abc import Container
from typing import Final, NamedTuple

# Its calls keep the interpreter. The module `socket` would wait 5 ms for it after each one while the loop is busy.
_LIBC: Final = ctypes.PyDLL(None)
_TCP_INFO: Final = struct.Struct("=B127xQ")
"""`tcpi_state` and `tcpi_bytes_received` of linux/tcp.h."""
_LISTEN: Final = 10
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"
_ADDRESS_BYTES: Final = 28
_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_DROP_SYN: Final = ctypes.create_string_buffer(
    struct.pack("HBBI", 0x30, 0, 0, 13)  # load the flags of the TCP header
    + struct.pack("HBBI", 0x45, 0, 1, 2)  # if SYN is among them
    + struct.pack("HBBI", 0x06, 0, 0, 0)  # keep nothing
    + struct.pack("HBBI", 0x06, 0, 0, 0xFFFFFFFF)  # else all
)
"""A socket filter, see socket(7). A connection whose handshake is under way inherits it, and is not harmed."""


class Accepted(NamedTuple):
    """One connection. `port` is this end; `address` is the other, as gRPC writes it."""

    descriptor: int
    port: int
    address: str
    received_bytes: int


class Sockets:
    """For one thread. gRPC goes on reading while this looks at thousands, so it makes few objects."""

    def __init__(self) -> None:
        self._answer = ctypes.create_string_buffer(_TCP_INFO.size)
        self._size = (ctypes.c_uint * 1)()
        self._listeners: dict[int, int] = {}
        """Ports by descriptor, as of the latest look."""

    def accepted_at(self, ports: Container[int], descriptors: range) -> list[Accepted]:
        """The open connections to these ports."""
        self._listeners.clear()
        return [one for one in map(self._look_at, descriptors) if one is not None and one.port in ports]

    def hang_up(self, connection: Accepted) -> None:
        """Reset it. gRPC sees a broken connection, ends its calls, and closes the descriptor."""
        now = self._look_at(connection.descriptor)
        if now is not None and (now.port, now.address) == (connection.port, connection.address):
            # To AF_UNSPEC, see connect(2). After a mere shutdown gRPC would still read all that the kernel has.
            _LIBC.connect(now.descriptor, bytes(_ADDRESS_BYTES), _ADDRESS_BYTES)

    def set_accepting(self, port: int, *, accepting: bool) -> None:
        """While a port is not, it is like one whose backlog is full: TCP tries again, first after a second."""
        program = struct.pack("HP", len(_DROP_SYN) // 8, ctypes.addressof(_DROP_SYN))
        option = _SO_DETACH_FILTER if accepting else _SO_ATTACH_FILTER
        for descriptor, listens_at in self._listeners.items():
            if listens_at == port:
                _LIBC.setsockopt(descriptor, socket.SOL_SOCKET, option, program, len(program))

    def _look_at(self, descriptor: int) -> Accepted | None:
        answer, size = self._answer, self._size
        size[0] = _TCP_INFO.size
        if _LIBC.getsockopt(descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, answer, size):
            return None
        state, received_bytes = _TCP_INFO.unpack(answer)
        if _LIBC.getsockname(descriptor, answer, size):
            return None
        port = int.from_bytes(answer.raw[2:4])
        if state == _LISTEN:
            self._listeners[descriptor] = port
        if _LIBC.getpeername(descriptor, answer, size):
            return None
        return Accepted(descriptor, port, _address(answer.raw), received_bytes)


def _address(raw: bytes) -> str:
    """Of a sockaddr_in or a sockaddr_in6."""
    if int.from_bytes(raw[:2], sys.byteorder) == socket.AF_INET:
        host = socket.inet_ntoa(raw[4:8])
    elif raw[8:20] == _IPV4_MAPPED:
        host = socket.inet_ntoa(raw[20:24])
    else:
        host, scope = socket.inet_ntop(socket.AF_INET6, raw[8:24]), int.from_bytes(raw[24:28], sys.byteorder)
        host = f"[{host}%{scope}]" if scope else f"[{host}]"
    return f"{host}:{int.from_bytes(raw[2:4])}"
