"""Takes a deleted user's name off its routes, so that a later user of that name is a stranger to them."""

from collections.abc import Container
from copy import copy

from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.principals import as_deleted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeAmqp, GroupConfigs

type Made = pb.Queue | pb.AmqpQueue | pb.AmqpExchange | pb.AmqpPolicy | GroupConfigs
"""A definition that records the maker of its route."""


def disown_routes(catalogue: CatalogueState, users: Container[str]) -> tuple[pb.Queue, ...]:
    """Rename these makers with `as_deleted`. Returns the work queues that have changed."""
    topology = catalogue.amqp
    renamed = pb.AmqpTopology(
        exchanges=[disowned(one.definition) for one in topology.exchanges.values() if one.definition.maker in users],
        queues=[disowned(one) for one in topology.queues.values() if one.maker in users],
    )
    for vhost in sorted(topology.vhosts):
        renamed.policies.extend(disowned(one) for one in topology.policies_of(vhost).values() if one.maker in users)
    for binding, maker in topology.binding_makers():
        if maker in users:
            renamed.bindings.add(**binding._asdict(), maker=as_deleted(maker))
    if renamed.ByteSize():
        topology.apply(ChangeAmqp(put=renamed))
    queues = tuple(disowned(one) for _, one in sorted(catalogue.queues.items()) if one.maker in users)
    for queue in queues:
        catalogue.set_queue(queue)
    configs = {group: disowned(one) for group, one in catalogue.group_configs.items() if one.maker in users}
    catalogue.group_configs.update(configs)
    if queues or configs:  # a change that was decided before this one would bring the names back
        catalogue.catalogue_version += 1
    return queues


def disowned[T: Made](definition: T) -> T:
    """A copy, as it is after the deletion of its maker."""
    changed = copy(definition)
    changed.maker = as_deleted(definition.maker)
    return changed
