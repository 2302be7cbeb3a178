"""Validates the part of a request that changes RabbitMQ's tags and permissions."""

from collections.abc import Container, Iterator
from typing import Final

from quorumlog.common.acls import USER_CHARACTERS_MAX, USER_NAME_HINT, is_name, is_user_name
from quorumlog.common.amqp.grants import RIGHTS, Grant, by_key, to_wire
from quorumlog.common.amqp.patterns import PERMISSION_CHARACTERS_MAX, SYNTAX_HINT, unsupported_syntax
from quorumlog.common.oidc.names import is_sign_on_name
from quorumlog.node.security.grants import Grants
from quorumlog.node.util.patterns import matcher
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error, with_name

GRANTS_MAX: Final = 10_000
TOTAL_BYTES_MAX: Final = 1 << 20
TAGS_MAX: Final = 32


def decide_grants(
    present: Grants, request: pb.AlterSecurityRequest, vhosts: Container[str] | None
) -> tuple[pb.Grants | None, pb.Grants | None] | pb.Error:
    """Return what to store and what to remove. A deleted user loses all its grants."""
    stored = present.by_key
    deleted = set(request.delete_users)
    unwanted = by_key(request.remove_grants)
    wanted = {key: one for key, one in by_key(request.set_grants).items() if key.user not in deleted}
    after = {key: one for key, one in stored.items() if key not in unwanted and key.user not in deleted} | wanted
    changed = [one for key, one in wanted.items() if stored.get(key) != one]
    if changed and (len(after) > GRANTS_MAX or sum(one.ByteSize() for one in after.values()) > TOTAL_BYTES_MAX):
        message = f"a cluster has at most {GRANTS_MAX} of RabbitMQ's permissions and lists of tags, with 1 MiB in all"
        return make_error(pb.INVALID_REQUEST, message, hint="remove some, or shorten their patterns")
    for grant in changed:
        for message, hint in _faults(grant, vhosts):
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
    return to_wire(changed), to_wire(one for key, one in stored.items() if key not in after)


def _faults(grant: Grant, vhosts: Container[str] | None) -> Iterator[tuple[str, str]]:
    user = grant.user
    if not (is_user_name(user) or (is_sign_on_name(user) and is_name(user, USER_CHARACTERS_MAX))):
        yield f"{user[:60]!r} is not a valid user name", USER_NAME_HINT
    if isinstance(grant, pb.UserTags):
        if len(grant.tags) > TAGS_MAX or not all(is_name(tag, 255) for tag in grant.tags):
            yield (
                f"the tags of user {user!r} are not valid",
                f"give at most {TAGS_MAX}, of 1 to 255 printable characters",
            )
        return
    if vhosts is not None and grant.vhost not in vhosts:
        name = grant.vhost[:255]
        yield f"vhost {name!r} does not exist", with_name("create it: quorumlog amqp create-vhost NAME", name)
    if isinstance(grant, pb.TopicPermission) and len(grant.exchange.encode()) > 255:
        yield f"{grant.exchange[:60]!r} is too long for an exchange", "use at most 255 bytes"
    for right in RIGHTS:
        pattern = getattr(grant, right, "")
        subject = f"the {right} pattern {pattern[:200]!r} of user {user!r} in vhost {grant.vhost!r}"
        if len(pattern) > PERMISSION_CHARACTERS_MAX:
            yield f"{subject} is too long", f"use at most {PERMISSION_CHARACTERS_MAX} characters"
        try:
            matcher(pattern)
        except ValueError as invalid:
            yield f"{subject} is refused: {unsupported_syntax(pattern) or str(invalid)[:200]}", SYNTAX_HINT
