"""The state machine of a `__transactions` partition. The leader decides, and replicates the resulting states."""

from __future__ import annotations

import hashlib
from typing import Final

from quorumlog.node.util.state_machine import UnknownCommand, parse_whole
from quorumlog.proto.internal_pb2 import TransactionsCommand, TransactionsSnapshot, TransactionState

UNFINISHED: Final = (TransactionState.OPEN, TransactionState.COMMITTING, TransactionState.ABORTING)


class TransactionsState:
    """The states by transactional id, least recently changed first. See `StateMachine` for the methods."""

    def __init__(self) -> None:
        self.by_id: dict[str, TransactionState] = {}

    def unfinished(self) -> list[TransactionState]:
        """The transactions that are open, or whose markers may not all be written."""
        return [state for state in self.by_id.values() if state.phase in UNFINISHED]

    def decode(self, payload: bytes) -> TransactionsCommand:
        """Read a command."""
        command = parse_whole(TransactionsCommand(), payload, "a command of __transactions")
        if command.WhichOneof("command") is None:
            raise UnknownCommand("a command of __transactions is empty; a later version may have written it")
        return command

    def apply(self, index: int, command: TransactionsCommand) -> None:
        """Apply a command."""
        self.by_id.pop(command.expire or command.put.transactional_id, None)
        if command.HasField("put"):
            self.by_id[command.put.transactional_id] = command.put

    def snapshot(self) -> bytes:
        """Return the whole state."""
        return TransactionsSnapshot(states=self.by_id.values()).SerializeToString(deterministic=True)

    def restore(self, data: bytes) -> None:
        """Replace the state."""
        snapshot = parse_whole(TransactionsSnapshot(), data, "a snapshot of __transactions")
        self.by_id = {state.transactional_id: state for state in snapshot.states}

    def digest(self) -> bytes:
        """Return a hash of the state."""
        return hashlib.sha256(self.snapshot()).digest()
