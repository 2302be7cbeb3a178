"""Logs failed calls with their clients. RocketMQ's Python client does not tell its program why it got no route."""

import logging
from math import inf
from typing import Final

from quorumlog.common.addresses import host_of
from quorumlog.common.text import printable
from quorumlog.proto import rocketmq_pb2 as mq

PERIOD_SECONDS: Final = 10.0
CLIENT_IDS_MAX: Final = 10
"""Lines in one period for the same address, user and status."""
ID_CHARACTERS_MAX: Final = 200

_log = logging.getLogger("quorumlog")


class FailureLog:
    """Logs each client and status once in a period, so that a looping client hides no other."""

    def __init__(self) -> None:
        self._period_end = -inf
        self._logged: dict[tuple[str, str, int], set[str]] = {}

    def add(self, method: str, status: mq.Status, peer: str, user: str, client_id: str, now: float) -> None:
        """Log a failure, unless it repeats one. `peer` is the client's address and port."""
        if now >= self._period_end:
            self._period_end, self._logged = now + PERIOD_SECONDS, {}
        ids = self._logged.setdefault((host_of(peer), user, status.code), set())
        if (client_id := client_id[:ID_CHARACTERS_MAX]) not in ids and len(ids) < CLIENT_IDS_MAX:
            ids.add(client_id)
            who = f"{f'user {user!r}' if user else 'no user'}, client id {client_id!r}"
            _log.warning(
                "%s from %s (%s): %s: %s", method, peer, who, mq.Code.Name(status.code), printable(status.text)
            )
