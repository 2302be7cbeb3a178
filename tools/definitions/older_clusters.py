"""Turns RabbitMQ's permissions into ACLs, for a cluster that is not yet upgraded to 0.4 and so cannot store them.

Where the two differ, the result allows less. No regular expression is run.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import DEFAULT_VHOST_PREFIX, WILDCARD, Acl, amqp_resource, is_name
from quorumlog.proto.amqp.grants import DEFAULT_EXCHANGE, Grant
from quorumlog.tools.definitions.patterns import EVERYTHING, Names, common, covered
from quorumlog.tools.definitions.permissions import ADMINISTRATOR, RIGHTS

UPGRADE_HINT: Final = "tags and patterns are stored as written only after quorumlog cluster upgrade"
CHARACTERS_MAX: Final = 8192
BRANCHES_MAX: Final = 256
DEPTH_MAX: Final = 16
_LITERAL: Final = r"(?:\\[ -/:-@\[-`{-~]|[^\\^$.|?*+()\[\]{}])"
_CLASS: Final = r"(?:\[\^?[\w./-]+\]|\\[dw])"
_TOKEN: Final = re.compile(rf"\(\?:|[(|^$]|\)\??|(?:{_LITERAL}|{_CLASS}|\.)[*+?]?")
_PLAIN: Final = re.compile(rf"{_LITERAL}|\.")


@dataclass(slots=True)
class Vhost:
    """A virtual host after the import."""

    name: str
    exchanges: set[Names] = field(default_factory=set)


def as_acls(grants: Sequence[Grant], vhosts: Mapping[str, Vhost]) -> Iterator[tuple[set[Acl], list[str]]]:
    """For each grant, its ACLs and what they lack."""
    restricted: dict[tuple[str, str], set[tuple[str, str]]] = defaultdict(set)
    for grant in grants:
        if isinstance(grant, pb.TopicPermission):
            restricted[grant.user, grant.vhost].update((right, grant.exchange) for right in _limited_rights(grant))
    for grant in grants:
        if isinstance(grant, pb.UserTags):
            yield tag_acls(grant)
        elif isinstance(grant, pb.VhostPermission):
            patterns = {right: getattr(grant, right) for right in RIGHTS}
            yield to_acls(grant.user, vhosts[grant.vhost], patterns, restricted[grant.user, grant.vhost])
        else:
            rights = _limited_rights(grant)
            yield set(), [f"ACLs cannot limit routing keys, so {one} on {grant.exchange!r} is denied" for one in rights]


def _limited_rights(grant: pb.TopicPermission) -> list[str]:
    patterns = {"write": grant.write, "read": grant.read} if grant.exchange else {}
    # Unlike a name, a key can be empty.
    return [right for right, one in patterns.items() if EVERYTHING not in translate(one)[0] or ".+" in one]


def tag_acls(grant: pb.UserTags) -> tuple[set[Acl], list[str]]:
    """Return the ACLs, and what they lack."""
    tags, acls = set(grant.tags) & {"monitoring", "policymaker", "impersonator"}, set()
    if "administrator" in grant.tags:
        tags -= {"monitoring", "policymaker"}
        acls = {Acl(grant.user, operation, "cluster") for operation in ADMINISTRATOR}
    return acls, [f"no ACL equals the tag {tag}" for tag in sorted(tags)]


def to_acls(
    user: str, vhost: Vhost, patterns: Mapping[str, str], restricted: Collection[tuple[str, str]] = ()
) -> tuple[set[Acl], list[str]]:
    """Return the ACLs, and what they lack. `restricted` has each right and exchange that a topic permission limits."""
    acls: set[Acl] = set()
    lacking, granted = [], {}

    def add(right: str, kind: str, names: Iterable[Names], *, deny: bool = False) -> None:
        for one in names:
            name = _resource(vhost.name, one)
            acls.update(Acl(user, operation, kind, name, one.prefixed, deny) for operation in RIGHTS[right] if name)

    for right in RIGHTS:
        names, exact = translate(patterns[right])
        granted[right] = {one for one in names if _resource(vhost.name, one)}
        if not exact or granted[right] != names:
            kept = ", ".join(repr(one.text + WILDCARD * one.prefixed) for one in sorted(granted[right]))
            result = f"only {kept}" if kept else "nothing"
            lacking.append(f"{right} {patterns[right]!r:.200} grants {result}, since ACLs hold names and prefixes")
    for right, names in granted.items():
        denied = common(names, {Names(exchange) for limited, exchange in restricted if limited == right})
        if all(_resource(vhost.name, one) for one in denied):
            add(right, "exchange", names)
            add(right, "exchange", denied, deny=True)
        else:
            lacking.append(f"{right} on exchanges, since no ACL can name the one with the topic permission")
        if right == "write" and names and not _can_fill_queues(vhost, granted, restricted):
            lacking.append("write on queues: it would allow publishing to them, and not only binding them")
        else:
            add(right, "topic", names)
    if covered(Names(DEFAULT_EXCHANGE), granted["write"]) and EVERYTHING not in granted["write"]:
        lacking.append("amq.default reaches only the queues that the write pattern covers")
    return acls, lacking


def _can_fill_queues(vhost: Vhost, granted: Mapping[str, set[Names]], restricted: Iterable[tuple[str, str]]) -> bool:
    """In RabbitMQ that takes the default exchange, or one that the user can both bind and publish to."""
    declarable = {one for one in granted["configure"] if not one.text.startswith("amq.")}
    usable = common(common(granted["write"], granted["read"]), declarable | vhost.exchanges)
    return covered(Names(DEFAULT_EXCHANGE), granted["write"]) or bool(usable - {Names(name) for _, name in restricted})


def _resource(vhost: str, names: Names) -> str:
    """Return the ACL resource name for `names`; empty if no ACL can express them."""
    resource = amqp_resource(vhost, names.text)
    name = ("" if resource.startswith("/") else DEFAULT_VHOST_PREFIX) + resource
    return name if is_name(name) and WILDCARD not in name else ""


def translate(pattern: str) -> tuple[set[Names], bool]:
    """Return names that RabbitMQ's unanchored search accepts, and whether there are no others."""
    if not pattern:
        return set(), True
    tokens = _TOKEN.findall(pattern[:CHARACTERS_MAX])
    if "".join(tokens) != pattern:  # what is unknown may change the meaning of the rest
        return set(), False
    try:
        results = [_names(branch) for branch in _expand(tokens[::-1], 0)]
    except ValueError:
        return set(), False
    names = {one for one, _ in results if one is not None and one != Names("")}
    return ({EVERYTHING}, True) if EVERYTHING in names else (names, all(exact for _, exact in results))


def _expand(stack: list[str], depth: int) -> list[list[str]]:
    """Multiply out the alternatives, up to the end of the group."""
    finished: list[list[str]] = []
    branches: list[list[str]] = [[]]
    while stack and depth <= DEPTH_MAX and len(finished) < BRANCHES_MAX:
        token = stack.pop()
        if token == "|":
            finished, branches = finished + branches, [[]]
        elif token[0] == ")":
            if not depth:
                raise ValueError("unbalanced")
            return finished + branches + ([[]] if token == ")?" else [])
        elif token[0] == "(":
            if len(inner := _expand(stack, depth + 1)) * len(branches) > BRANCHES_MAX:
                raise ValueError("too complex")
            branches = [head + tail for head in branches for tail in inner]
        else:
            for branch in branches:
                branch.append(token)
    if stack or depth:
        raise ValueError("unbalanced or too complex")
    return finished + branches


def _names(tokens: list[str]) -> tuple[Names | None, bool]:
    anchored, closed = tokens[:1] == ["^"], tokens[-1:] == ["$"]
    tokens = tokens[anchored : len(tokens) - closed]
    while tokens[-1:] == [".*"]:
        tokens, closed = tokens[:-1], False
    if tokens[:1] == [".*"]:
        tokens, anchored = tokens[1:], False
    if tokens == [".+"] or not (tokens or (anchored and closed)):
        return EVERYTHING, True
    if not all(map(_PLAIN.fullmatch, tokens)):
        return None, False
    return Names("".join(token[-1] for token in tokens), not closed), anchored and "." not in tokens
