"""Checks a whole file against what the cluster has, and plans its import."""

from typing import Final

from quorumlog.tools.definitions.document import LISTS, SECURITY_LISTS, VHOST_LISTS, Entry, broken
from quorumlog.tools.definitions.limits import COMPONENT, plan_limits
from quorumlog.tools.definitions.plan import ACCESS_KINDS, Plan, Present
from quorumlog.tools.definitions.topology import TopologyPlanner
from quorumlog.tools.definitions.users import UserPlanner

_ADVICE: Final = {"operator_policy": "; put its limits into a policy"}


def make_plan(document: Entry, present: Present, vhost: str | None = None) -> Plan:
    """`vhost` selects one from a cluster's file, or is where one vhost's file goes. Raises DefinitionsInvalid."""
    plan = Plan()
    lists, topology = _select(plan, document, vhost), TopologyPlanner(plan, present)
    for entry in {one.name(): one for one in lists["vhosts"]}.values():
        topology.vhost(entry)
    topology.policies(document, lists["policies"])
    for kind, add in ("exchanges", topology.exchange), ("queues", topology.queue), ("bindings", topology.binding):
        for entry in lists[kind]:
            add(entry)
    for entry in lists["parameters"]:
        _parameter(plan, topology, entry)
    for entry in document.entries("global_parameters"):
        if entry.name() != "internal_cluster_id" and entry.fields.get("value"):
            plan.skip(entry, "global parameters are not supported")
    for key, value in sorted(document.fields.items()):
        if value and isinstance(value, list) and key not in (*LISTS, "limits", "tags"):
            plan.skip(Entry(key, {}), "this list is unknown")
        elif value and key in SECURITY_LISTS and vhost is not None:
            plan.skip(Entry(key, {}), "they are imported only with the whole file")
    if vhost is None:
        for entry in (*document.entries("permissions"), *document.entries("topic_permissions")):
            topology.vhost_of(entry)
        UserPlanner(plan, present.security, document).run()
    _keep_changed_limits(plan, present)
    has_access_rules = any(plan.imported[kind] or plan.existing[kind] for kind in ACCESS_KINDS)
    plan.is_unenforced = has_access_rules and not present.security.enabled
    return plan


def _parameter(plan: Plan, topology: TopologyPlanner, entry: Entry) -> None:
    component, owner = entry.get("component", str), str(entry.fields.get("vhost"))
    if component == COMPONENT and owner in topology.vhosts:
        plan_limits(plan, entry, ("vhost", owner), entry.fields.get("value"))
    elif component == COMPONENT:
        plan.skip(entry, "its virtual host does not exist")
    else:
        plan.skip(entry, f"{component} parameters are not supported{_ADVICE.get(component, '')}")


def _keep_changed_limits(plan: Plan, present: Present) -> None:
    for owner, (_, maximum) in list(plan.limits.items()):
        if present.limits.get(owner, 0) == maximum:
            del plan.limits[owner]
            plan.existing["limits"] += 1
        else:
            plan.imported["limits"] += 1
            if old := present.limits.get(owner):
                scope, name = owner
                plan.warnings.append(f"the limit of {scope} {name!r} changes from {old:,} to {maximum or 'none'}")


def _select(plan: Plan, document: Entry, vhost: str | None) -> dict[str, list[Entry]]:
    """The entries to import, each with its virtual host."""
    lists, vhosts = {kind: document.entries(kind) for kind in VHOST_LISTS}, document.entries("vhosts")
    entries = [entry for found in lists.values() for entry in found]
    # Some releases name the virtual host in the policies of its own file.
    declared = [*lists["queues"], *lists["exchanges"], *lists["bindings"]] or entries
    original = document.name("original_vhost_name", "")
    if vhosts or (not original and any("vhost" in entry.fields for entry in declared)):
        if vhost is None:
            return lists | {"vhosts": vhosts}
        names = {entry.name() for entry in vhosts} | {entry.name("vhost") for entry in entries}
        if vhost not in names:
            raise broken(f"it has no virtual host {vhost!r}", f"choose one of {sorted(names)!r:.200}")
        for name in sorted(names - {vhost}):
            plan.skip(Entry("vhosts", {"name": name}), "another virtual host was chosen")
        chosen = {kind: [one for one in found if one.name("vhost") == vhost] for kind, found in lists.items()}
        return chosen | {"vhosts": [one for one in vhosts if one.name() == vhost]}
    if not (target := vhost or original):
        if entries:
            fix = "name one with --vhost NAME, or post to /api/definitions/NAME"
            raise broken(f"{entries[0].place} names no virtual host", fix)
        return lists | {"vhosts": []}
    moved = {kind: [Entry(one.place, one.fields | {"vhost": target}) for one in found] for kind, found in lists.items()}
    return moved | {"vhosts": [Entry("vhost", document.fields | {"name": target})]}
