"""Plans the import of policies, so that each applies where it did on RabbitMQ, and nowhere else."""

from typing import Final

from quorumlog.common.amqp import arguments as rules
from quorumlog.common.amqp.patterns import SYNTAX_HINT, is_malformed, unsupported_syntax
from quorumlog.tools.definitions.document import Entry, Json
from quorumlog.tools.definitions.plan import Plan

_TARGETS: Final = ("classic_queues", "quorum_queues", "streams", "exchanges")
_NO_EFFECT: Final = {"queue-leader-locator": "balanced"}
_DROPPING_KEYS: Final = {"message-ttl", "expires", "max-length", "max-length-bytes", "max-age", "delivery-limit"}
_MATCH_ALL: Final = ("", ".", ".*", "^", "^.*", "^.*$", r"^(?!amq\.).*")
_CLASSIC_ONLY_KEYS: Final = (
    *("ha-mode", "ha-params", "ha-sync-mode", "ha-promote-on-shutdown", "ha-promote-on-failure"),
    "max-priority",
)
"""RabbitMQ keeps a policy with one of these from quorum queues and streams. Our policies cannot have them."""


class PolicyPlanner:
    """Plans the policies of one virtual host. `document` is the whole file, which tells who has exported it."""

    def __init__(self, plan: Plan, document: Entry, vhost: str, entries: list[Entry]) -> None:
        self._plan = plan
        self._vhost = vhost
        self._entries = entries
        self._is_from_quorumlog = document.fields.get("product_name") == "quorumlog"
        self._is_from_release_3 = str(document.fields.get("rabbit_version")).startswith("3.")
        self._planned: list[Json] = []
        """From the lowest priority up."""

    def policies(self) -> list[tuple[Entry, Json]]:
        """Return the arguments of `set_policy`, each with its entry. Raises DefinitionsInvalid."""
        steps = []
        for entry in sorted(self._entries, key=lambda one: one.get("priority", int, 0)):
            wanted = self._translate(entry)
            self._planned += wanted
            steps += [(entry, one) for one in wanted]
        self._warn_of_ties()
        return steps

    def _warn_of_ties(self) -> None:
        """Of two matches with one priority, RabbitMQ applies either, and the file does not say which."""
        for broad in self._entries:
            if self._is_from_quorumlog or broad.get("pattern", str) not in _MATCH_ALL:
                continue
            queues = self._targets_at_source(broad.get("apply-to", str, "all"), broad.table("definition")) - {
                "exchanges"
            }
            for one in self._planned:
                is_tied = one["priority"] == broad.get("priority", int, 0) and one["name"] != broad.name()
                if is_tied and one["definition"].keys() & _DROPPING_KEYS and queues & _targets_of(one):
                    self._plan.warnings.append(
                        f"policy {one['name']!r} drops messages, and has the priority of {broad.name()!r}: "
                        "RabbitMQ may have applied either, so give one a higher priority"
                    )

    def _translate(self, entry: Entry) -> list[Json]:
        given = entry.table("definition")
        definition = _supported_part(entry, given)
        pattern = entry.get("pattern", str)
        apply_to = entry.get("apply-to", str, "all")
        priority = entry.get("priority", int, 0)
        if abs(priority) >= 2**63:
            raise entry.invalid("priority", "it must be a 64-bit number")
        if apply_to not in rules.APPLY_TO:
            self._plan.skip(entry, f"a policy cannot apply to {apply_to!r:.60}")
            return []
        fits = _fits_re2(entry, pattern)
        targets = self._targets_at_source(apply_to, given)
        if not targets and not self._is_from_quorumlog:
            keys = sorted({key for kind in _TARGETS if _names(apply_to, kind) for key in self._foreign(kind, given)})
            self._plan.skip(entry, f"RabbitMQ never applied it to {apply_to}, because of {', '.join(keys)}")
            return []
        # Only the match with the highest priority applies, so even a policy without effect switches lower ones off.
        hidden = [one for one in self._planned if one["priority"] < priority and targets & _targets_of(one)]
        if not fits:
            self._skip_pattern(entry, pattern, hidden)
            return []
        unknown = sorted(given.keys() - definition.keys())
        why = "queues are always replicated" if all(key.startswith("ha-") for key in unknown) else "not supported"
        if not (definition or hidden):
            self._plan.skip(entry, f"{', '.join(unknown)} ({why})")
            return []
        if unknown:
            self._plan.leave_out(entry, f"{', '.join(unknown)} ({why})")
        wanted = {
            "vhost": self._vhost,
            "name": entry.name(),
            "definition": definition or _NO_EFFECT,
            "pattern": pattern,
            "apply_to": apply_to,
            "priority": priority,
        }
        if _targets_of(wanted) == targets:
            return [wanted]
        if len(targets) > 1 and not any(rules.ALTERNATE in one["definition"] for one in (wanted, *hidden)):
            targets.discard("exchanges")  # it changes nothing for them
        return self._one_for_each(entry, wanted, targets)

    def _one_for_each(self, entry: Entry, wanted: Json, targets: set[str]) -> list[Json]:
        """Return a policy for each target, since one can name only a single type of queue, or all."""
        first, *others = (kind for kind in _TARGETS if kind in targets)
        copies = [wanted | {"name": f"{wanted['name']} ({kind})", "apply_to": kind} for kind in others]
        if taken := {one["name"] for one in copies} & {one.name() for one in self._entries}:
            raise entry.invalid("name", f"its import needs the name {min(taken)!r}: rename that policy")
        names = "".join(f"; the copy {one['name']!r} applies to {one['apply_to']}" for one in copies)
        self._plan.warnings.append(f"as on RabbitMQ, policy {wanted['name']!r} is limited to {first}{names}")
        return [wanted | {"apply_to": first}, *copies]

    def _skip_pattern(self, entry: Entry, pattern: str, hidden: list[Json]) -> None:
        """Skip a policy whose pattern a node cannot match, unless a lower one would then drop its queues' messages."""
        problem = f"{pattern!r:.200} is too long, or not in RE2's syntax"
        if dropping := [one["name"] for one in hidden if one["definition"].keys() & _DROPPING_KEYS]:
            risk = f"without this policy, {dropping[-1]!r} could drop the messages of its queues"
            raise entry.invalid("pattern", f"{problem}, and {risk}; {SYNTAX_HINT}")
        others = "; policies of a lower priority apply in its place" if hidden else ""
        self._plan.skip(entry, f"the pattern {problem}{others}")

    def _targets_at_source(self, apply_to: str, given: Json) -> set[str]:
        if self._is_from_quorumlog:
            return {kind for kind in _TARGETS if rules.is_policy_for(kind, apply_to, given)}
        return {kind for kind in _TARGETS if _names(apply_to, kind) and not self._foreign(kind, given)}

    def _foreign(self, kind: str, given: Json) -> set[str]:
        """The keys for which RabbitMQ keeps the whole policy from a type of queue, even if it names that type."""
        keys = set(rules.FOREIGN_KEYS.get(kind, ()))
        if kind in ("quorum_queues", "streams"):
            keys.update(_CLASSIC_ONLY_KEYS)
        if kind == "classic_queues" and self._is_from_release_3:
            keys.add("queue-leader-locator")
        return keys & given.keys()


def _names(apply_to: str, kind: str) -> bool:
    return apply_to in ("all", kind) or (apply_to == "queues" and kind != "exchanges")


def _targets_of(policy: Json) -> set[str]:
    return {kind for kind in _TARGETS if rules.is_policy_for(kind, policy["apply_to"], policy["definition"])}


def _supported_part(entry: Entry, given: Json) -> Json:
    if not given:
        raise entry.invalid("definition", "it is missing or empty")
    definition = {key: value for key, value in given.items() if key in rules.POLICY_KEYS}
    try:
        if definition:
            rules.check_policy_definition(definition)
    except ValueError as error:
        raise entry.invalid("definition", str(error)) from None
    return definition


def _fits_re2(entry: Entry, pattern: str) -> bool:
    """A client has no RE2, so this knows only the common differences from PCRE. The node has the last word."""
    if len(pattern) > rules.PATTERN_CHARACTERS_MAX:
        return False
    if is_malformed(pattern):
        raise entry.invalid("pattern", f"{pattern!r:.60} is not a regular expression")
    return not unsupported_syntax(pattern)
