"""Users, ACLs, quotas and limits."""

from collections import Counter, defaultdict
from dataclasses import asdict

from quorumlog.aio.managing.people import labels, user_rows
from quorumlog.aio.managing.quotas import Amount, TeamLimit, team_limits
from quorumlog.common.acls import RESOURCE_TYPES, ROLES, WILDCARD, Acl
from quorumlog.common.amqp.grants import as_dict, by_key
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.auth.rights import DESCRIBE_CLUSTER
from quorumlog.console.errors import invalid
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.operating import guard_of, preview_json, unknown_json, warnings_json
from quorumlog.proto.quotas import DEFAULT_LIMITS, RATES, TEAM_LIMITS
from quorumlog.tools.notation.amounts import parse_amount
from quorumlog.tools.notation.text import counted
from quorumlog.tools.operations import quotas as quota_operations
from quorumlog.tools.operations import security


async def users(account: Account, arguments: Arguments) -> Json:
    """Return the users. One who may not describe the cluster gets only itself."""
    client = account.client
    if DESCRIBE_CLUSTER in account.refused:
        rows: list[Json] = [{"name": await client.acls.whoami(timeout=TIMEOUT), "acls": None, "grants": []}]
    else:
        state = (await security.describe_security(client, guard_of(arguments))).value
        counts = Counter(one.principal for one in state.acls)
        grants = defaultdict(list)
        for grant in by_key(state.grants).values():
            grants[grant.user].append(as_dict(grant))
        rows = [row | {"acls": counts[row["name"]], "grants": grants[row["name"]]} for row in user_rows(state)]
    return {
        "users": arguments.page(rows, "name", "display_name"),
        "enabled": await client.acls.enabled(timeout=TIMEOUT),
    }


async def create_user(account: Account, arguments: Arguments) -> Json:
    """Create a user, without permissions."""
    name = arguments.text("name").strip()
    result = await security.create_user(account.client, guard_of(arguments), name, arguments.text("password"))
    return {"name": name} | warnings_json(result)


async def set_password(account: Account, arguments: Arguments, name: str) -> Json:
    """Change a password."""
    keep = str(arguments.given["keep_previous"]) if arguments.has("keep_previous") else 0
    await account.client.users.set_password(name, arguments.text("password"), keep_previous=keep, timeout=TIMEOUT)
    return {"name": name} | ({"notice": "Log in with the new one."} if name == account.user and not keep else {})


async def delete_user(account: Account, arguments: Arguments, name: str) -> Json:
    """Delete a user with its ACLs, and stop what runs as that user."""
    guard = guard_of(arguments)
    result = await security.delete_user(account.client, guard, name)
    running = result.value.running
    shown = {"running": [one._asdict() for one in running], "unknown": unknown_json(result.unknown)}
    effects = [one.text for one in running] + [f"cannot tell {one['what']}: {one['reason']}" for one in result.unknown]
    if result.value.rules is not None:
        rules = result.value.rules
        if rules.acls or rules.grants:
            effects.insert(0, f"Would remove {counted(rules.acls, 'ACL')} and {counted(rules.grants, 'AMQP grant')}")
        return {"deleted": False, **asdict(rules), **shown} | preview_json(guard, result) | {"effects": effects}
    return {"deleted": True, **shown} | warnings_json(result)


async def acls(account: Account, arguments: Arguments) -> Json:
    """Return the ACLs, or those that name exactly one `principal`."""
    principal = arguments.text("principal", "")
    rows = [
        one._asdict() for one in await account.client.acls.list(timeout=TIMEOUT) if principal in ("", one.principal)
    ]
    enabled = await account.client.acls.enabled(timeout=TIMEOUT)
    page = arguments.page(rows, "principal", "name")
    shown = await labels(account.cluster, [one["principal"] for one in page["items"]], TIMEOUT)
    return {"acls": page, "enabled": enabled, "labels": shown}


def _acls(arguments: Arguments) -> list[Acl]:
    """`operation` may be a role. Unless `prefixed` is given, a name that ends in * is a prefix, as in the CLI."""
    principal = arguments.text("principal")
    operation = arguments.text("operation")
    kind = arguments.text("resource_type", "") or None
    prefixed = arguments.flag("prefixed")
    name = arguments.text("name", WILDCARD if kind == "cluster" else None)
    if not arguments.has("prefixed") and name.endswith(WILDCARD) and name != WILDCARD:
        name = name[:-1]
        prefixed = True
    if operation in ROLES:
        found = Acl.for_role(principal, operation, kind, name, prefixed)
    elif kind is None:
        raise invalid("a single operation needs a resource_type", f"choose one of {', '.join(RESOURCE_TYPES)}")
    else:
        found = [Acl(principal, operation, kind, name, prefixed)]
    return [one._replace(deny=arguments.flag("deny")) for one in found]


async def add_acls(account: Account, arguments: Arguments) -> Json:
    """Add an ACL, or those of a role."""
    guard = guard_of(arguments)
    result = await security.add_acls(account.client, guard, _acls(arguments))
    changes = [acl._asdict() for acl in result.value.acls]
    effects = {"effects": result.warnings} if guard.dry_run else {}
    return {"changed": result.value.changed, "changes": changes} | effects | warnings_json(result)


async def remove_acls(account: Account, arguments: Arguments) -> Json:
    """Remove an ACL, or those of a role."""
    guard = guard_of(arguments)
    result = await security.remove_acls(account.client, guard, _acls(arguments))
    if guard.dry_run:
        changes = [acl._asdict() for acl in result.value.acls]
        return {
            "changed": False,
            "dry_run": True,
            "found": bool(changes),
            "changes": changes,
            "effects": result.warnings,
        }
    return {"changed": result.value.changed} | warnings_json(result)


async def enable(account: Account, arguments: Arguments) -> Json:
    """Turn permissions on."""
    admin = arguments.text("admin").strip()
    if preview := (await security.switch_permissions(account.client, guard_of(arguments), admin)).value:
        return {"enabled": preview.is_enabled, "dry_run": True, **asdict(preview.rules)}
    return {"enabled": True}


async def quotas(account: Account, arguments: Arguments) -> Json:
    """Return the quotas, and the limits of teams and of the cluster."""
    teams = await team_limits(account.cluster, TIMEOUT)
    unknown = []
    if teams.counted_on is not None:
        unknown = await account.monitor.answers.beyond(account.cluster, teams.counted_on, "the connections")
    rows = map(asdict, await account.client.quotas.list(timeout=TIMEOUT))
    limits = await _limits(account, teams.limits)
    return {"quotas": arguments.page(rows), "limits": arguments.page(limits), "unknown": unknown}


async def _limits(account: Account, of_teams: list[TeamLimit]) -> list[Json]:
    of_cluster = await account.client.limits.list(timeout=TIMEOUT)
    return [*map(asdict, of_teams), *({"scope": "cluster", "team": "", **asdict(one)} for one in of_cluster)]


def _amount(name: str, given: object) -> Amount:
    return parse_amount(name, str(given).strip())


async def set_quota(account: Account, arguments: Arguments) -> Json:
    """Set the given rates of a user, or of the default quota."""
    rates = {name: _amount(name, arguments.given[name]) for name in RATES if arguments.has(name)}
    user = arguments.text("user", "") or None

    async def read() -> Json:
        return next((asdict(one) for one in await account.client.quotas.list(timeout=TIMEOUT) if one.user == user), {})

    if arguments.has("expected"):
        await Edit(arguments, "the quota", rates, read, dict).current()
    result = await quota_operations.set_quota(account.client, guard_of(arguments), user, rates)
    return {"user": user, **rates} | warnings_json(result)


async def delete_quota(account: Account, arguments: Arguments) -> Json:
    """Remove a user's rates, or the default ones."""
    user = arguments.text("user", "") or None
    guard = guard_of(arguments)
    result = await quota_operations.delete_quota(account.client, guard, user)
    if not guard.dry_run:
        return {"deleted": result.value is not None}
    if result.value is None:
        return {"deleted": False, "dry_run": True, "found": False, "quota": None}
    quota = asdict(result.value)
    changes = [{"rate": name.replace("_", " "), "per_second": quota[name]} for name in RATES if quota[name] is not None]
    return {"deleted": False, "quota": quota, "changes": changes} | preview_json(guard, result)


async def set_limit(account: Account, arguments: Arguments) -> Json:
    """Set one limit of the cluster or of a team."""
    scope = arguments.choice("scope", ("cluster", *TEAM_LIMITS))
    name = arguments.text("name")
    arguments.choice("name", TEAM_LIMITS.get(scope) or tuple(DEFAULT_LIMITS))
    if arguments.has("team") == (scope == "cluster"):
        raise invalid("team is required with the scopes prefix, vhost and user, and only with those")
    maximum = _amount(name, arguments.given.get("maximum", ""))
    team = {} if scope == "cluster" else {scope: arguments.text("team")}

    async def read() -> Json:
        key = scope, arguments.text("team", ""), name
        of_teams = await account.client.limits.teams(timeout=TIMEOUT)
        found = (one for one in await _limits(account, of_teams) if (one["scope"], one["team"], one["name"]) == key)
        return next(found, {"maximum": "unlimited"})

    if arguments.has("expected"):
        await Edit(arguments, "the limit", ["maximum"], read, dict).current()
    result = await quota_operations.set_limits(account.client, guard_of(arguments), team, {name: maximum})
    return {"name": name, "maximum": maximum} | warnings_json(result)
