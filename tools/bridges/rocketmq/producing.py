"""The calls of producers: send, end a transaction, and recall."""

from quorumlog.aio.timers import HalfMessage
from quorumlog.core.producer.headers import ExactHeaders
from quorumlog.errors import AlreadyResolved, InvalidRequest, Outcome, QuorumlogError
from quorumlog.futures import SendFuture
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq.accounts import Caller, checker_name
from quorumlog.tools.bridges.rocketmq.fields import check_batch, topic_of
from quorumlog.tools.bridges.rocketmq.handles import is_timer_of, recall_handle, split_recall_handle
from quorumlog.tools.bridges.rocketmq.messages import BODY_BYTES_MAX, Outgoing, to_record
from quorumlog.tools.bridges.rocketmq.status import OK, Refused, overall, status_of
from quorumlog.util.clock import wall_ms


async def send(caller: Caller, request: mq.SendRequest) -> mq.SendResponse:
    """Store messages in their order, and answer after the commit. One malformed message refuses all."""
    check_batch(len(request.messages))
    records, size_bytes = [], 0
    for message in request.messages:
        records.append(record := to_record(message, wall_ms()))
        if (size_bytes := size_bytes + len(record.value)) > BODY_BYTES_MAX:
            hint = f"send at most {BODY_BYTES_MAX} bytes at once"
            raise Refused(mq.MESSAGE_BODY_TOO_LARGE, "the bodies of the batch are too large", hint)
    results = [mq.SendResponse.Result(status=OK, id=record.id) for record in records]
    pending = []
    for message, record, result in zip(request.messages, records, results, strict=True):
        try:
            if record.check_after_ms:
                result.transaction = await _prepare(caller, record)
                caller.session.topics[record.topic] = mq.Name(text=message.topic.text)
            else:
                pending.append((await _buffer(caller, record), record, result))
        except QuorumlogError as error:
            result.status.CopyFrom(status_of(error))
    for future, record, result in pending:
        try:
            stored = await future
        except QuorumlogError as error:
            result.status.CopyFrom(status_of(error))
            continue
        if record.due_ms:
            result.recall_handle = recall_handle(stored.handle, record.id)
        else:
            result.offset = stored.offset
    return mq.SendResponse(status=overall([result.status for result in results]), results=results)


async def _buffer(caller: Caller, record: Outgoing) -> SendFuture:
    at = record.due_ms / 1000 or None
    return await caller.account.producer.send(
        record.topic,
        record.value,
        key=record.key,
        headers=ExactHeaders(record.headers),
        at=at,
        timeout=caller.deadline.left(),
    )


async def _prepare(caller: Caller, record: Outgoing) -> str:
    caller.session.is_producer = caller.session.sent_half_message = True
    half = await caller.account.producer.prepare(
        record.topic,
        record.value,
        key=record.key,
        headers=ExactHeaders(record.headers),
        checker=checker_name(record.topic),
        check_after=record.check_after_ms / 1000,
        timeout=caller.deadline.left(),
    )
    return half.id


async def end_transaction(caller: Caller, request: mq.EndTransactionRequest) -> mq.StatusResponse:
    """Commit or roll back a half message. An undecided one is checked again."""
    if not is_timer_of(request.transaction, topic_of(request.topic)):
        message = "that is not a transaction id of this topic"
        raise Refused(mq.INVALID_TRANSACTION_ID, message, "take it from the send receipt")
    half = HalfMessage(caller.account.cluster, request.transaction)
    try:
        if request.decision == request.COMMIT:
            await half.commit(timeout=caller.deadline.left())
        elif request.decision == request.ROLLBACK:
            await half.rollback(timeout=caller.deadline.left())
    except InvalidRequest as error:
        raise Refused(mq.INVALID_TRANSACTION_ID, error.message, error.hint) from None
    except AlreadyResolved as error:
        if error.outcome is Outcome.UNKNOWN:
            raise
        hint = "a checker must not decide while the transaction is open"
        raise Refused(mq.INVALID_TRANSACTION_ID, error.message, hint) from None
    return mq.StatusResponse(status=OK)


async def recall(caller: Caller, request: mq.RecallRequest) -> mq.RecallResponse:
    """Cancel a delayed message."""
    timer, message_id = split_recall_handle(request.handle, topic_of(request.topic))
    if not await caller.account.client.cancel(timer, timeout=caller.deadline.left()):
        raise Refused(mq.BAD_REQUEST, "it is too late to recall the message", "recall it before its delivery time")
    return mq.RecallResponse(status=OK, id=message_id)
