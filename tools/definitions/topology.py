"""Plans the import of virtual hosts, policies, exchanges, queues and bindings."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Final

from quorumlog.proto.amqp import arguments as rules
from quorumlog.proto.amqp.patterns import is_malformed, unsupported_syntax
from quorumlog.tools.definitions.document import Entry, Json
from quorumlog.tools.definitions.export import exchange_json, is_built_in, queue_json
from quorumlog.tools.definitions.limits import plan_limits
from quorumlog.tools.definitions.plan import Plan, Present
from quorumlog.tools.definitions.users import tags_of

_BUILT_IN: Final = {f"amq.{kind}": kind for kind in ("direct", "fanout", "topic", "headers")} | {"amq.match": "headers"}
_NO_EFFECT: Final = {"queue-leader-locator": "balanced"}


class TopologyPlanner:
    """Tracks what will exist. Each method plans one entry, and raises DefinitionsInvalid for a broken one."""

    def __init__(self, plan: Plan, present: Present) -> None:
        self._plan = plan
        self._present = present
        topology = present.topology
        self.vhosts = dict(topology.default_queue_types)
        self.exchanges = {(one.vhost, one.name): exchange_json(one) for one in topology.exchanges}
        self.queues = {(one.vhost, one.name): queue_json(one) for one in topology.queues}
        self._policies = {(one.vhost, one.name): asdict(one) for one in topology.policies}
        self._bindings = {_identity(asdict(one)) for one in topology.bindings}

    def vhost(self, entry: Entry) -> None:
        """Plan a virtual host. An existing one gets the default queue type, description and tags that the file has."""
        name, metadata = entry.name(), entry.child("metadata")
        if not (name and name.isprintable()):
            raise entry.invalid("name", "it must be printable text")
        kind = metadata.get("default_queue_type", str, entry.get("default_queue_type", str, "undefined"))
        if kind not in rules.QUEUE_TYPES:
            if kind != "undefined":
                self._plan.skip(entry, f"the default queue type {kind!r:.60} is not supported")
            kind = self.vhosts.get(name, "classic")
        given, present = Entry(entry.place, entry.fields | metadata.fields), self._present.topology
        changed: Json = {}
        if (description := given.get("description", str, "")) not in ("", present.vhost_descriptions.get(name)):
            changed["description"] = description
        if (tags := tags_of(given)) not in ([], present.vhost_tags.get(name)):
            changed["tags"] = tags
        plan_limits(self._plan, entry, ("vhost", name), given.fields.get("limits"))
        if given.fields.get("protected_from_deletion"):
            self._plan.skip(entry, "its protection from deletion is not supported")
        if self.vhosts.get(name) == kind and not changed:
            self._plan.existing["vhosts"] += 1
        else:
            self.vhosts[name] = kind
            self._plan.add("vhosts", entry, {"name": name, "default_queue_type": kind, **changed})

    def vhost_of(self, entry: Entry) -> str:
        """The virtual host that an entry names."""
        if (vhost := entry.name("vhost")) not in self.vhosts:
            raise entry.invalid("vhost", f'{vhost!r} is neither in "vhosts" nor in the cluster')
        return vhost

    def policies(self, entries: list[Entry]) -> None:
        """Plan policies, which replace existing ones of the same name."""
        lowest: dict[str, int] = {}
        last = {(self.vhost_of(entry), entry.name()): entry for entry in entries}
        for entry in sorted(last.values(), key=lambda one: one.get("priority", int, 0)):
            vhost, priority = self.vhost_of(entry), entry.get("priority", int, 0)
            if (wanted := self._policy(entry, hides_others=lowest.get(vhost, priority) < priority)) is None:
                continue
            lowest.setdefault(vhost, priority)
            if self._policies.get((vhost, entry.name())) == wanted:
                self._plan.existing["policies"] += 1
            else:
                self._plan.add("policies", entry, wanted)

    def _policy(self, entry: Entry, *, hides_others: bool) -> Json | None:
        given, pattern = entry.table("definition"), entry.get("pattern", str)
        apply_to, priority = entry.get("apply-to", str, "all"), entry.get("priority", int, 0)
        if not given:
            raise entry.invalid("definition", "it is missing or empty")
        if abs(priority) >= 2**63:
            raise entry.invalid("priority", "it must be a 64-bit number")
        if definition := {key: value for key, value in given.items() if key in rules.POLICY_KEYS}:
            with _checking(entry, "definition"):
                rules.check_policy_definition(definition)
        if apply_to not in rules.APPLY_TO:
            self._plan.skip(entry, f"a policy cannot apply to {apply_to!r:.60}")
            return None
        if not _fits_re2(entry, pattern):
            others = "; policies of a lower priority apply in its place" * hides_others
            self._plan.skip(entry, f"the pattern {pattern!r:.200} is too long, or not in RE2's syntax{others}")
            return None
        if unknown := sorted(given.keys() - definition.keys()):
            why = "queues are always replicated" if all(key.startswith("ha-") for key in unknown) else "not supported"
            self._plan.skip(entry, f"{', '.join(unknown)} ({why})")
        # Keep a policy with no supported keys if its queues would otherwise get the TTL or length limit of a lower one.
        if not (definition or hides_others):
            return None
        if "ha-mode" in given and apply_to in ("all", "queues"):  # RabbitMQ 3 keeps such a policy off quorum queues
            if apply_to == "queues" or rules.ALTERNATE not in definition:
                apply_to = "classic_queues"
            else:
                self._plan.warnings.append(f"without ha-mode, policy {entry.name()!r} applies to quorum queues too")
        wanted = {"pattern": pattern, "apply_to": apply_to, "priority": priority}
        return {"vhost": self.vhost_of(entry), "name": entry.name(), "definition": definition or _NO_EFFECT, **wanted}

    def exchange(self, entry: Entry) -> None:
        """Plan an exchange. An existing one stays as it is."""
        kind = entry.get("type", str, "direct")
        wanted = self._declaration(entry) | {"type": kind, "internal": entry.get("internal", bool, False)}
        if not wanted["name"] or wanted["name"] in _BUILT_IN:
            self._plan.existing["exchanges"] += 1
        elif is_built_in(wanted["name"]):
            self._plan.skip(entry, "the name is reserved")
        elif (routing := _routing(wanted)) not in rules.EXCHANGE_TYPES:
            self._plan.skip(entry, f"the exchange type {routing!r:.60} is not supported")
        else:
            with _checking(entry, "arguments"):
                rules.check_exchange_arguments(kind, wanted["arguments"])
            self._declare("exchanges", self.exchanges, entry, wanted)

    def queue(self, entry: Entry) -> None:
        """Plan a queue. An existing one stays as it is."""
        wanted = self._declaration(entry)
        vhost, name, arguments = wanted["vhost"], wanted["name"], wanted["arguments"]
        if arguments.get("x-queue-type") in (None, "undefined"):
            default = self.vhosts[vhost] if wanted["durable"] and not wanted["auto_delete"] else "classic"
            kind = entry.get("type", str, default)  # rabbitmqctl names it, sometimes by its Erlang module
            arguments["x-queue-type"] = kind.removeprefix("rabbit_").removesuffix("_queue")
        if not name:
            raise entry.invalid("name", "it is empty")
        if arguments["x-queue-type"] not in (*rules.QUEUE_TYPES, rules.STREAM):
            self._plan.skip(entry, f"the queue type {arguments['x-queue-type']!r:.60} is not supported")
            return
        with _checking(entry, "arguments"):
            known = rules.check_queue_arguments(arguments)
        if name.startswith("amq.") or (wanted["auto_delete"] and not wanted["durable"]):
            self._plan.skip(entry, "it is temporary; its client declares it again")
        elif vhost == "/" and name in self._present.topics:
            self._plan.skip(entry, "a topic or work queue has that name")
        else:
            if unknown := sorted(arguments.keys() - known.keys()):
                self._plan.warnings.append(f"queue {name!r} in vhost {vhost!r}: no effect of {', '.join(unknown)}")
            self._declare("queues", self.queues, entry, wanted)

    def _declaration(self, entry: Entry) -> Json:
        flags = {"durable": entry.get("durable", bool, True), "auto_delete": entry.get("auto_delete", bool, False)}
        return {"name": entry.name(), "vhost": self.vhost_of(entry), **flags, "arguments": entry.table()}

    def _declare(self, kind: str, known: dict[tuple[str, str], Json], entry: Entry, wanted: Json) -> None:
        current = known.setdefault((wanted["vhost"], wanted["name"]), wanted)
        if current is wanted:
            self._plan.add(kind, entry, wanted)
        elif different := [f"{key} {current[key]}" for key in wanted if wanted[key] != current[key]]:
            self._plan.skip(entry, f"it exists, and keeps {', '.join(different)}")
        else:
            self._plan.existing[kind] += 1

    def binding(self, entry: Entry) -> None:
        """Plan a binding. It is skipped if its source or destination is."""
        vhost, key, arguments = self.vhost_of(entry), entry.name("routing_key", ""), entry.table()
        ends = {one: entry.name(one) for one in ("source", "destination", "destination_type")}
        source, destination, kind = ends.values()
        wanted = {"vhost": vhost, **ends, "routing_key": key, "arguments": arguments}
        if kind == "queue":
            found = (vhost, destination) in self.queues or (vhost == "/" and destination in self._present.work_queues)
        elif kind == "exchange":
            found = bool(self._routing_of(vhost, destination))
        else:
            raise entry.invalid("destination_type", 'it must be "queue" or "exchange"')
        if not (routing := self._routing_of(vhost, source)) or source == "ql.topics":
            self._plan.skip(entry, f"there is no exchange {source!r} that takes bindings")
        elif not found:
            self._plan.skip(entry, f"there is no {kind} {destination!r}")
        elif (identity := _identity(wanted)) in self._bindings:
            self._plan.existing["bindings"] += 1
        else:
            with _checking(entry, "routing_key" if routing == rules.HASH else "arguments"):
                rules.check_binding(routing, key.encode(), arguments)
            self._bindings.add(identity)
            self._plan.add("bindings", entry, wanted)

    def _routing_of(self, vhost: str, name: str) -> str | None:
        exchange = self.exchanges.get((vhost, name))
        return _routing(exchange) if name and exchange else _BUILT_IN.get(name)


def _routing(exchange: Json) -> str:
    kind = exchange["type"]
    return str(exchange["arguments"].get("x-delayed-type", kind) if kind == rules.DELAYED else kind)


def _identity(binding: Json) -> str:
    return repr(sorted((binding | {"arguments": sorted(binding["arguments"].items())}).items()))


def _fits_re2(entry: Entry, pattern: str) -> bool:
    """A client has no RE2, so this knows only the common differences from PCRE. The node has the last word."""
    if len(pattern) > rules.PATTERN_CHARACTERS_MAX:
        return False
    if is_malformed(pattern):
        raise entry.invalid("pattern", f"{pattern!r:.60} is not a regular expression")
    return not unsupported_syntax(pattern)


@contextmanager
def _checking(entry: Entry, key: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise entry.invalid(key, str(error)) from None
