"""Follows AMQP's bindings as far as a user sees them, without sending anything."""

from collections import defaultdict
from collections.abc import Mapping

from quorumlog.aio.managing.amqp import AmqpBinding, AmqpExchange, AmqpTopology
from quorumlog.common.amqp.arguments import DELAYED
from quorumlog.common.amqp.bindings import Binding, BindingIndex
from quorumlog.proto.amqp_fields import to_bytes


class Routes:
    """Those of one virtual host. A routing key of None stands for any, and so do the headers of a message."""

    def __init__(self, topology: AmqpTopology, vhost: str) -> None:
        self._exchanges = {one.name: one for one in topology.exchanges if one.vhost == vhost}
        self._bindings = defaultdict[str, list[AmqpBinding]](list)
        """By source."""
        for binding in topology.bindings:
            if binding.vhost == vhost:
                self._bindings[binding.source].append(binding)

    def bindings_for(self, exchange: str, key: str | None) -> list[AmqpBinding]:
        """Return the bindings of an exchange that a message may take."""
        bindings = self._bindings[exchange]
        kind = _routing_type(self._exchanges.get(exchange))
        if key is None or kind not in ("direct", "topic"):
            return bindings
        index = BindingIndex(kind)
        for one in bindings:
            index.add(Binding(one.vhost, exchange, "", False, to_bytes(one.routing_key), b""))
        matching = {one.routing_key for one in index.match([to_bytes(key)], {})}
        return [one for one in bindings if to_bytes(one.routing_key) in matching]

    def queues_for(self, exchange: str, key: str | None) -> set[str]:
        """Return the queues that a message may reach. The default exchange leads to none unless the key is known."""
        queues = set()
        pending = [exchange]
        seen = set()
        while pending:
            if (name := pending.pop()) in seen:
                continue
            seen.add(name)
            if not name and key is not None:
                queues.add(key)
            bindings = self.bindings_for(name, key)
            queues.update(one.destination for one in bindings if one.destination_type == "queue")
            pending += [one.destination for one in bindings if one.destination_type == "exchange"]
            if not bindings and name in self._exchanges and (alternate := self._exchanges[name].alternate) is not None:
                pending.append(alternate)
        return queues


def dead_letter_route(arguments: Mapping[str, object]) -> tuple[str, str | None] | None:
    """Return the exchange and any routing key that a queue with these arguments gives its dead letters."""
    if (exchange := arguments.get("x-dead-letter-exchange")) is None:
        return None
    key = arguments.get("x-dead-letter-routing-key")
    return str(exchange), None if key is None else str(key)


def _routing_type(exchange: AmqpExchange | None) -> str | None:
    if exchange is None:
        return None
    return str(exchange.arguments.get("x-delayed-type")) if exchange.type == DELAYED else exchange.type
