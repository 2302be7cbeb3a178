"""The parsers of the RocketMQ bridge."""

from contextlib import suppress

from google.protobuf.message import DecodeError

from quorumlog.common.text import TextInvalid, decode_text
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.proto.amqp_headers import ENVELOPE
from quorumlog.tools.bridges.rocketmq import fields, handles, logins, messages
from quorumlog.tools.bridges.rocketmq.status import Refused


def rocketmq(data: bytes) -> None:
    """Handles, signatures, tag expressions, names, the users file, and messages in both directions."""
    text = data.decode(errors="replace")
    with suppress(Refused):
        assert handles.Receipt.parse(text, "q").encode("q") == text
    with suppress(Refused):
        assert handles.recall_handle(*handles.split_recall_handle(text, "t")) == text
    with suppress(Refused):
        authorization, _, signed_time = text.partition("\n")
        assert logins.verify({"ann": "secret"}, authorization, signed_time, 0) == "ann"
    with suppress(Refused):
        tags = fields.tags_of(mq.Filter(text=text))
        assert len(tags) <= fields.TAGS_MAX
        assert fields.tags_of(mq.Filter(text=" || ".join(tags))) == tags
    for read in fields.topic_of, fields.group_of:
        with suppress(Refused):
            read(mq.Name(text=text))
    with suppress(TextInvalid):
        logins.parse_users(decode_text(data))
    headers = tuple((name, data) for name in (ENVELOPE, messages.BORN, messages.ID, text))
    messages.to_message(mq.Name(), data, data, headers, int.from_bytes(data[:8], signed=True), "")
    with suppress(DecodeError, Refused):
        record = messages.to_record(sent := mq.Message.FromString(data), 0)
        got = messages.to_message(sent.topic, record.key, record.value, record.headers, 0, "")
        assert (got.envelope.id, dict(got.properties)) == (sent.envelope.id, dict(sent.properties))
