"""The clients that nodes have refused lately."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from quorumlog.common.text import first_few
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.tools.diagnosis.sample import Sample

CLIENT_REFUSED: Final = "CLIENT_REFUSED"
REPEATED: Final = 10
ONGOING_SECONDS: Final = 60
IDS_SHOWN: Final = 20
_FIXES: Final = {
    "AUTHENTICAT": "correct the client's login; quorumlog user list shows the users",
    "AUTHORIZ": "keep the client to what quorumlog acl list permits, or stop it; grant more only if it needs more",
    "ACCESS_REFUSED": "correct the client's login, or keep it to its permissions; see quorumlog user list and acl list",
    "BAD_USER_NAME": "correct the client's login; quorumlog user list shows the users",
    "TAKEN_OVER": "give each MQTT client an id of its own",
    "SERVER_UNAVAILABLE": "the fault is not the client's: see the message, and the findings about nodes",
    "QUOTA_EXCEEDED": "do what the message says; docs/clients/mqtt.md lists the limits",
    "TOKEN_EXPIRED": "have the client renew its token; see docs/security/single-sign-on.md",
    "UNKNOWN_HOST": "add the name to console_hosts, if it is yours",
    "TLS_FAILED": "check that the client uses TLS, and the certificates of both sides",
    "UNKNOWN_TOPIC": "create the topic, or correct its name in the client",
    "TOO_LARGE": "send less at once, or raise the topic's max.message.bytes, or the setting that the message names",
    "THROTTLED": "the node is busy, and the client may retry; see the findings about nodes",
    "QUEUE_FULL": "add workers, or raise the queue's limit: quorumlog queue alter",
    "KEY_OUT_OF_ORDER": "give all producers of the topic one partitioner; for librdkafka: partitioner=murmur2_random",
    "STORAGE": "check the nodes' disks",
    "UNIMPLEMENTED": "connect it to client_address, with a client that is no newer than the nodes",
}
"""Fixes by a substring of the reason's name, which differs between protocols."""
_THROTTLED_FIXES: Final = {
    "quota": "slow the client down; quorumlog quota list shows the quotas",
    "compaction": "the fault is not the client's: that node's disk is too slow for the load",
    "uncommitted": "the fault is not the client's: the replicas' disks or links are too slow for the load",
    "memory": "see the findings about disks and links; without any, raise the node's memory_bytes",
}
"""By a word of the message, because nodes of all releases use one code for these causes."""


def refusal_findings(sample: Sample) -> Iterator[Diagnosis]:
    """Return one finding for each address, user, API and reason: a warning while it goes on."""
    alike = defaultdict[tuple[str, ...], list[pb.RefusedClient]](list)
    for answer in sample.examination.answers.values():
        for one in answer.refusals:
            alike[one.host, one.user, one.protocol, one.api, one.reason].append(one)
    for (host, user, protocol, api, reason), refusals in sorted(alike.items()):
        count, latest = sum(one.count for one in refusals), min(refusals, key=lambda one: one.seconds_ago)
        who = f"{f'user {user!r}' if user else 'no user'}, {_client_ids(refusals)}, from {host}"
        when = f"{'once,' if count == 1 else f'{count:,} times, last'} {latest.seconds_ago:.0f} s ago"
        lacks_login = (protocol, reason, user) == ("mqtt", "NOT_AUTHORIZED", "")  # MQTT has one code for both
        yield diagnosis(
            "WARNING" if count >= REPEATED and latest.seconds_ago < ONGOING_SECONDS else "INFO",
            CLIENT_REFUSED,
            "refused client",
            f"{who}: {protocol} {api} got {reason} {when}" + (latest.message and f" ({latest.message})"),
            _fix_for("AUTHENTICATION" if lacks_login else reason, latest.message),
        )


def _fix_for(reason: str, message: str) -> str:
    if reason == "THROTTLED":
        return next((fix for word, fix in _THROTTLED_FIXES.items() if word in message), _FIXES[reason])
    if reason in ("UNKNOWN", "UNKNOWN_SERVER_ERROR", "INTERNAL_ERROR"):
        return "the fault is not the client's: see the nodes' logs"
    return next((fix for part, fix in _FIXES.items() if part in reason), "correct the client, or stop it")


def _client_ids(refusals: list[pb.RefusedClient]) -> str:
    """Unusual ids come first, so that a client with a new id for each attempt does not crowd them out."""
    ids = sorted({one.client_id for one in refusals} - {""})
    if not ids:
        return "no client id"
    starts = Counter(one[:length] for one in ids for length in (1, 8))
    ids.sort(key=lambda one: (starts[one[:1]], starts[one[:8]]))
    return f"client id {first_few([repr(one) for one in ids], IDS_SHOWN)}"
