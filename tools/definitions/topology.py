"""Plans the import of virtual hosts, policies, exchanges, queues and bindings."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Final

from quorumlog.common.amqp import arguments as rules
from quorumlog.tools.definitions.document import Entry, Json
from quorumlog.tools.definitions.export import exchange_json, is_built_in, queue_json
from quorumlog.tools.definitions.limits import plan_limits
from quorumlog.tools.definitions.plan import Plan, Present
from quorumlog.tools.definitions.policies import PolicyPlanner
from quorumlog.tools.definitions.users import tags_of

_BUILT_IN: Final = {f"amq.{kind}": kind for kind in ("direct", "fanout", "topic", "headers")} | {"amq.match": "headers"}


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
                self._plan.leave_out(entry, f"the default queue type {kind!r:.60} is not supported")
            kind = self.vhosts.get(name, "classic")
        given, present = Entry(entry.place, entry.fields | metadata.fields), self._present.topology
        changed: Json = {}
        if (description := given.get("description", str, "")) not in ("", present.vhost_descriptions.get(name)):
            changed["description"] = description
        if (tags := tags_of(given)) not in ([], present.vhost_tags.get(name)):
            changed["tags"] = tags
        plan_limits(self._plan, entry, ("vhost", name), given.fields.get("limits"))
        if given.fields.get("protected_from_deletion"):
            self._plan.leave_out(entry, "its protection from deletion is not supported")
        if self.vhosts.get(name) == kind and not changed:
            self._plan.existing["vhosts"] += 1
        else:
            if (old := self.vhosts.get(name, kind)) != kind:
                self._plan.warnings.append(f"the default queue type of vhost {name!r} changes from {old} to {kind}")
            self.vhosts[name] = kind
            self._plan.add("vhosts", entry, {"name": name, "default_queue_type": kind, **changed})

    def vhost_of(self, entry: Entry) -> str:
        """The virtual host that an entry names."""
        if (vhost := entry.name("vhost")) not in self.vhosts:
            raise entry.invalid("vhost", f'{vhost!r} is neither in "vhosts" nor in the cluster')
        return vhost

    def policies(self, document: Entry, entries: list[Entry]) -> None:
        """Plan policies, which replace existing ones of the same name."""
        by_vhost: dict[str, dict[str, Entry]] = {}
        for entry in entries:
            by_vhost.setdefault(self.vhost_of(entry), {})[entry.name()] = entry
        for vhost, by_name in by_vhost.items():
            for entry, wanted in PolicyPlanner(self._plan, document, vhost, list(by_name.values())).policies():
                if self._policies.get((vhost, wanted["name"])) == wanted:
                    self._plan.existing["policies"] += 1
                else:
                    self._plan.add("policies", entry, wanted)

    def exchange(self, entry: Entry) -> None:
        """Plan an exchange. An existing one stays as it is."""
        kind = entry.get("type", str, "direct")
        wanted: Json = self._declaration(entry) | {"type": kind, "internal": entry.get("internal", bool, False)}
        if not wanted["name"] or wanted["name"] in _BUILT_IN:
            self._plan.existing["exchanges"] += 1
        elif is_built_in(wanted["name"]):
            self._plan.skip(entry, "the name is reserved")
        elif (routing := _routing(wanted)) not in rules.EXCHANGE_TYPES:
            self._plan.skip(entry, f"the exchange type {routing!r:.60} is not supported")
        else:
            with _checking(entry, "arguments"):
                rules.check_exchange_arguments(kind, wanted["arguments"])
            self._declare("exchanges", self.exchanges, entry, wanted, wanted["arguments"])

    def queue(self, entry: Entry) -> None:
        """Plan a queue. An existing one stays as it is."""
        wanted = self._declaration(entry)
        vhost, name, arguments = wanted["vhost"], wanted["name"], wanted["arguments"]
        default = rules.default_type(self.vhosts[vhost], durable=wanted["durable"], auto_delete=wanted["auto_delete"])
        names_no_type = arguments.get("x-queue-type") in (None, "undefined")
        if names_no_type:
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
            declared = dict(arguments)
            if names_no_type and arguments["x-queue-type"] == default:
                del declared["x-queue-type"]  # so that it reads back as it was declared
            self._declare("queues", self.queues, entry, wanted, declared)

    def _declaration(self, entry: Entry) -> Json:
        flags = {"durable": entry.get("durable", bool, True), "auto_delete": entry.get("auto_delete", bool, False)}
        return {"name": entry.name(), "vhost": self.vhost_of(entry), **flags, "arguments": entry.table()}

    def _declare(
        self, kind: str, known: dict[tuple[str, str], Json], entry: Entry, wanted: Json, arguments: Json
    ) -> None:
        """`wanted` is compared with what exists, and declared with `arguments`."""
        current = known.setdefault((wanted["vhost"], wanted["name"]), wanted)
        if current is wanted:
            self._plan.add(kind, entry, wanted | {"arguments": arguments})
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


@contextmanager
def _checking(entry: Entry, key: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise entry.invalid(key, str(error)) from None
