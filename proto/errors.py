"""The one table of error codes: what a client may do about each, and what it means for the records of the attempt.

Data only. The node builds wire errors from it with `make_error`; node and client map its rows to their own exceptions.
Retry logic reads the flags of an error, never a list of codes, so a code added here needs no change in a client.
"""

import re
from dataclasses import dataclass
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import NAME_CHARACTERS_MAX

_NONE: Final = pb.OUTCOME_UNSPECIFIED
_NOT: Final = pb.NOT_APPENDED
_MAYBE: Final = pb.OUTCOME_UNKNOWN
_PLAIN_NAME: Final = re.compile(rf"(?!-)[\w.@/-]{{1,{NAME_CHARACTERS_MAX}}}", re.ASCII)

DENIALS: Final = frozenset((pb.NOT_AUTHORIZED, pb.UNAUTHENTICATED, pb.TOKEN_EXPIRED))
"""The caller lacks a permission, or a valid login."""
RECORD_ERRORS: Final = (pb.RECORD_TOO_LARGE, pb.BATCH_INVALID, pb.COMPRESSION_BOMB)
"""One record can cause these, so others are worth trying without it."""


@dataclass(frozen=True, slots=True)
class ErrorKind:
    """One row of the table.

    `retriable`: the same request may succeed later, perhaps at another node. `refresh_metadata`: what the client
    believes about topics and leaders is out of date. `outcome`: what became of the records unless the error says
    otherwise; where both are possible it is OUTCOME_UNKNOWN, since the other answer would be a promise. `grpc_status`:
    name of the grpc.StatusCode of an RPC that fails with this code. `hint`: the usual fix.
    """

    code: pb.ErrorCode.ValueType
    name: str
    retriable: bool
    refresh_metadata: bool
    outcome: pb.Outcome.ValueType
    grpc_status: str
    hint: str


def _kind(
    code: pb.ErrorCode.ValueType,
    grpc_status: str,
    outcome: pb.Outcome.ValueType,
    hint: str,
    *,
    retriable: bool = False,
    refresh: bool = False,
) -> ErrorKind:
    return ErrorKind(code, pb.ErrorCode.Name(code), retriable, refresh, outcome, grpc_status, hint)


_ROWS: Final = (
    _kind(pb.OK, "OK", _NONE, ""),
    _kind(pb.UNKNOWN, "UNKNOWN", _MAYBE, "this is a bug: see the log of the node that responded, and report it"),
    _kind(pb.INVALID_REQUEST, "INVALID_ARGUMENT", _NOT, "correct the field named in the message"),
    _kind(pb.INVALID_NAME, "INVALID_ARGUMENT", _NOT, "use 1 to 249 of the characters a-z A-Z 0-9 . _ -"),
    _kind(
        pb.UNSUPPORTED_VERSION,
        "UNIMPLEMENTED",
        _NOT,
        "upgrade the client or the node, whichever is older, or turn the new feature off",
    ),
    # Retriable, because it is about one address only, which may have belonged to a node of the right cluster before.
    _kind(
        pb.WRONG_CLUSTER,
        "FAILED_PRECONDITION",
        _NOT,
        "check the bootstrap and the advertised addresses: another cluster answers there",
        retriable=True,
    ),
    _kind(pb.NOT_AUTHORIZED, "PERMISSION_DENIED", _NOT, "connect with a client certificate of this cluster"),
    _kind(
        pb.UNAUTHENTICATED, "UNAUTHENTICATED", _NOT, "log in with a user name and password, a token or a certificate"
    ),
    _kind(pb.TOKEN_EXPIRED, "UNAUTHENTICATED", _NOT, "get a new token from the identity provider", retriable=True),
    _kind(pb.UNKNOWN_USER, "NOT_FOUND", _NONE, "see quorumlog user list"),
    _kind(pb.USER_EXISTS, "ALREADY_EXISTS", _NONE, "choose another name, or run quorumlog user password NAME"),
    # Not retriable, so that a misspelt name fails at once. A node that may merely be behind says NOT_YET_AVAILABLE.
    _kind(pb.UNKNOWN_TOPIC, "NOT_FOUND", _NOT, "create it: quorumlog topic create NAME", refresh=True),
    _kind(
        pb.UNKNOWN_PARTITION,
        "NOT_FOUND",
        _NOT,
        "partitions count from 0: see quorumlog topic describe NAME",
        refresh=True,
    ),
    _kind(
        pb.TOPIC_EXISTS,
        "ALREADY_EXISTS",
        _NONE,
        "choose another name, or accept the existing topic: if_not_exists=True, --if-not-exists",
    ),
    _kind(pb.INVALID_CONFIG, "INVALID_ARGUMENT", _NONE, "quorumlog topic describe NAME lists all configs"),
    _kind(pb.INVALID_REPLICATION, "INVALID_ARGUMENT", _NONE, "ask for at most as many replicas as there are nodes"),
    _kind(pb.NOT_LEADER, "UNAVAILABLE", _NOT, "send it to the leader named in the error", retriable=True, refresh=True),
    _kind(pb.NOT_YET_AVAILABLE, "UNAVAILABLE", _NOT, "try again shortly: this replica is catching up", retriable=True),
    _kind(
        pb.NO_LEADER,
        "UNAVAILABLE",
        _NOT,
        "try again; if this persists, too few replicas are up: run quorumlog doctor",
        retriable=True,
        refresh=True,
    ),
    _kind(pb.OUT_OF_RANGE, "OUT_OF_RANGE", _NONE, "seek to earliest, latest or an offset in the valid range"),
    _kind(
        pb.DIVERGED,
        "DATA_LOSS",
        _NONE,
        "an unsafe recovery removed records that were already read: seek to `end_offset` to continue",
    ),
    _kind(
        pb.RECORD_TOO_LARGE,
        "INVALID_ARGUMENT",
        _NOT,
        "send smaller records or batches, or raise max.message.bytes of the topic, up to 16 MiB",
    ),
    _kind(
        pb.BATCH_CORRUPT,
        "DATA_LOSS",
        _NOT,
        "send it again; if this repeats, check for faulty memory or network hardware",
        retriable=True,
    ),
    _kind(pb.BATCH_INVALID, "INVALID_ARGUMENT", _NOT, "encode the batch again with the current client"),
    _kind(
        pb.COMPRESSION_BOMB,
        "INVALID_ARGUMENT",
        _NOT,
        "send smaller batches (see batch_inflated_bytes_max of the node), or send records that compress this well "
        "uncompressed",
    ),
    _kind(pb.OUT_OF_ORDER_SEQUENCE, "ABORTED", _NOT, "resend the in-flight batches in order", retriable=True),
    # NOT_APPENDED on a batch's first attempt, which the node knows and says; unknown on any later one.
    _kind(
        pb.UNKNOWN_PRODUCER,
        "FAILED_PRECONDITION",
        _MAYBE,
        "wait for the in-flight batches, then continue with a higher producer epoch from sequence 0",
    ),
    _kind(
        pb.PRODUCER_FENCED,
        "FAILED_PRECONDITION",
        _NOT,
        "a newer instance of this producer has taken over: close this one",
    ),
    # An earlier attempt appended it, so a client that treats this as a failure must not be told NOT_APPENDED.
    _kind(pb.DUPLICATE_SEQUENCE, "ALREADY_EXISTS", _MAYBE, "it has been appended already: do not send it again"),
    _kind(
        pb.NOT_COORDINATOR,
        "UNAVAILABLE",
        _NONE,
        "call FindCoordinator, and connect to the node that it returns",
        retriable=True,
        refresh=True,
    ),
    _kind(pb.UNKNOWN_MEMBER, "NOT_FOUND", _NONE, "the member was removed or never joined: join again"),
    _kind(pb.STALE_MEMBER_EPOCH, "ABORTED", _NONE, "the group has rebalanced: use the epoch of the latest assignment"),
    _kind(pb.GROUP_NOT_EMPTY, "FAILED_PRECONDITION", _NONE, "stop the members of the group first"),
    _kind(pb.UNKNOWN_GROUP, "NOT_FOUND", _NONE, "see quorumlog group list; a group exists once a member has joined"),
    _kind(pb.PARTITION_NOT_OWNED, "FAILED_PRECONDITION", _NONE, "commit only partitions of the current assignment"),
    _kind(pb.THROTTLED, "RESOURCE_EXHAUSTED", _NOT, "wait `retry_after_ms`, then send again", retriable=True),
    _kind(pb.STORAGE_FULL, "RESOURCE_EXHAUSTED", _NOT, "free disk space or shorten the retention", retriable=True),
    _kind(
        pb.SHUTTING_DOWN,
        "UNAVAILABLE",
        _MAYBE,
        "connect to another node: this one is stopping",
        retriable=True,
        refresh=True,
    ),
    _kind(
        pb.STARTING,
        "UNAVAILABLE",
        _NOT,
        "wait, and leave the node running: salvaging a damaged database takes as long as reading all of it",
        retriable=True,
        refresh=True,
    ),
    _kind(pb.TIMED_OUT, "DEADLINE_EXCEEDED", _MAYBE, "try again; quorumlog doctor names what is slow", retriable=True),
    _kind(
        pb.NOT_FOUNDED,
        "UNAVAILABLE",
        _NOT,
        "initialize a cluster (quorumlog cluster init) or add the node to one",
        retriable=True,
    ),
    _kind(
        pb.NOT_A_MEMBER,
        "UNAVAILABLE",
        _NOT,
        "connect to another node of the cluster",
        retriable=True,
        refresh=True,
    ),
    _kind(pb.ALREADY_FOUNDED, "ALREADY_EXISTS", _NONE, "nothing to do; a new cluster needs empty data folders"),
    _kind(
        pb.STORAGE_CORRUPT,
        "DATA_LOSS",
        _MAYBE,
        "another replica takes over; on the node named, run quorumlog doctor and check the disk",
        retriable=True,
        refresh=True,
    ),
    _kind(pb.LIMIT_EXCEEDED, "RESOURCE_EXHAUSTED", _NOT, "delete some, or raise the limit: quorumlog limit set"),
    _kind(pb.UNKNOWN_QUEUE, "NOT_FOUND", _NONE, "create it: quorumlog queue create NAME"),
    _kind(pb.QUEUE_EXISTS, "ALREADY_EXISTS", _NONE, "choose another name, or pass if_not_exists=True, --if-not-exists"),
    _kind(
        pb.QUEUE_FULL,
        "RESOURCE_EXHAUSTED",
        _NOT,
        "send again later, add workers, or raise the limit: quorumlog queue alter",
    ),
    _kind(
        pb.KEY_OUT_OF_ORDER,
        "FAILED_PRECONDITION",
        _NOT,
        "give all producers one partitioner (for librdkafka: partitioner=murmur2_random); after changing it or adding "
        "partitions, send again once the queue has settled the earlier messages",
    ),
    _kind(
        pb.INVALID_TRANSACTION_STATE,
        "FAILED_PRECONDITION",
        _NOT,
        "add a partition or group to the transaction before writing to it, and end each transaction once",
    ),
    _kind(
        pb.TRANSACTION_ABORTED,
        "ABORTED",
        _NOT,
        "repeat the work in a new transaction; if it timed out, do less in each, or raise the transaction timeout",
    ),
    _kind(
        pb.INVALID_TRANSACTION_TIMEOUT,
        "INVALID_ARGUMENT",
        _NONE,
        "use a shorter timeout, or raise transaction_timeout_seconds_max on every node",
    ),
    _kind(pb.OFFSET_CONFLICT, "ABORTED", _NOT, "read the newer records, then try again with the new end offset"),
)

ERRORS: Final[dict[int, ErrorKind]] = {row.code: row for row in _ROWS}
"""Every code of the wire's ErrorCode to its row."""


def kind_of(code: int) -> ErrorKind:
    """Return the row of `code`; for a code of a newer peer, the row of UNKNOWN with that number kept."""
    row = ERRORS.get(code)
    if row is not None:
        return row
    unknown = ERRORS[pb.UNKNOWN]
    hint = "upgrade this client: it does not know the node's error code"
    return ErrorKind(
        pb.ErrorCode.ValueType(code), f"CODE_{code}", False, False, unknown.outcome, unknown.grpc_status, hint
    )


def with_name(hint: str, name: str) -> str:
    """Put a name in place of NAME in a hint's command, unless it would not be safe to paste into a shell."""
    return hint.replace(" NAME", f" {name}") if name and _PLAIN_NAME.fullmatch(name) else hint


def make_error(
    code: pb.ErrorCode.ValueType,
    message: str,
    *,
    hint: str | None = None,
    name: str = "",
    outcome: pb.Outcome.ValueType | None = None,
    retriable: bool | None = None,
    leader: pb.Leader | None = None,
    end_offset: int = 0,
    leader_epoch: int = 0,
    retry_after_ms: int = 0,
    log_start_offset: int = 0,
    log_end_offset: int = 0,
) -> pb.Error:
    """Return the wire error: `message` names the thing, everything not given comes from the table.

    `name` replaces NAME in the hint.
    """
    row = ERRORS[code]
    return pb.Error(
        code=code,
        message=message,
        hint=with_name(row.hint if hint is None else hint, name),
        retriable=row.retriable if retriable is None else retriable,
        outcome=row.outcome if outcome is None else outcome,
        leader=leader,
        end_offset=end_offset,
        leader_epoch=leader_epoch,
        retry_after_ms=retry_after_ms,
        log_start_offset=log_start_offset,
        log_end_offset=log_end_offset,
    )
