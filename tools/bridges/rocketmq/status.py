"""RocketMQ's status codes for the bridge's refusals and the cluster's errors."""

from collections.abc import Sequence
from typing import Final

from quorumlog.errors import DeliveryFailed, InvalidRequest, Outcome, QuorumlogError, RecordTooLarge
from quorumlog.proto import rocketmq_pb2 as mq

OK: Final = mq.Status(code=mq.OK, text="OK")

_CODES: Final = {
    "UNAUTHENTICATED": mq.UNAUTHORIZED,
    "NOT_AUTHORIZED": mq.FORBIDDEN,
    "LIMIT_EXCEEDED": mq.FORBIDDEN,
    "UNKNOWN_TOPIC": mq.TOPIC_NOT_FOUND,
    "UNKNOWN_QUEUE": mq.CONSUMER_GROUP_NOT_FOUND,
    "THROTTLED": mq.TOO_MANY_REQUESTS,
    "QUEUE_FULL": mq.TOO_MANY_REQUESTS,
    "KEY_OUT_OF_ORDER": mq.FORBIDDEN,
    "UNSUPPORTED_VERSION": mq.UNSUPPORTED,
}


class Refused(QuorumlogError):
    """The bridge itself refuses a request."""

    def __init__(self, status: mq.Code.ValueType, message: str, hint: str) -> None:
        super().__init__(message, hint=hint)
        self.status = status


def status_of(error: QuorumlogError) -> mq.Status:
    """Translate an error. An unknown outcome is always a time-out."""
    cause = error.batches[0].error if isinstance(error, DeliveryFailed) else error
    if isinstance(error, Refused):
        code = error.status
    elif error.outcome is Outcome.UNKNOWN:
        code = mq.PROXY_TIMEOUT
    elif cause.code in _CODES:
        code = _CODES[cause.code]
    elif isinstance(cause, RecordTooLarge):
        code = mq.MESSAGE_BODY_TOO_LARGE
    elif isinstance(cause, InvalidRequest):
        code = mq.BAD_REQUEST
    else:
        code = mq.PROXY_TIMEOUT if cause.may_pass else mq.INTERNAL_SERVER_ERROR
    return mq.Status(code=code, text=str(cause))


def overall(statuses: Sequence[mq.Status]) -> mq.Status:
    """Return the status of a batch."""
    if len({one.code for one in statuses}) > 1:
        return mq.Status(code=mq.MULTIPLE_RESULTS, text="see the status of each entry")
    return statuses[0]
