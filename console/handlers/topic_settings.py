"""Shows and changes the settings of a topic."""

from dataclasses import replace
from functools import partial
from typing import Final

from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.handlers.editing import Edit
from quorumlog.console.handlers.operating import guard_of, preview_json, warnings_json, with_losses
from quorumlog.descriptions import ConfigEntry, TopicDescription
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.tools.notation.descriptions import topic_json
from quorumlog.tools.operations.action import Result
from quorumlog.tools.operations.topic_configs import config_remarks
from quorumlog.tools.operations.topics import alter_topic

PARAMETERS: Final = "configs partitions expected dry_run confirm"


async def describe(account: Account, _: Arguments, name: str) -> Json:
    """Return a topic with all its settings, and `remarks` on those that have no effect or may not last."""
    topic = await account.client.topics.describe(name, timeout=TIMEOUT)
    entries = {entry.name: entry for entry in topic.config_entries}
    policy = CONFIGS["cleanup.policy"]  # nodes list it only once it is set
    entries.setdefault(policy.name, ConfigEntry(policy.name, policy.default, True, policy.help))
    topic = replace(topic, config_entries=tuple(entries[key] for key in sorted(entries)))
    return topic_json(topic) | {"remarks": await config_remarks(account.client, topic, entries)}


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change settings, where null restores the default, or raise the number of partitions."""
    client = account.client
    total = arguments.number("partitions", 1)
    given = arguments.mapping("configs")
    guard = guard_of(arguments)
    if (total is None) == (not given):
        raise invalid("give either configs or partitions")
    if total is not None:
        return topic_json((await alter_topic(client, guard, name, configs={}, partitions=total)).value)

    async def write(old: TopicDescription) -> Result[TopicDescription]:
        configs = given_configs(arguments)
        if given.get("cleanup.policy") == old.configs.get("cleanup.policy") == "":
            configs["cleanup.policy"] = ""  # an empty field means the default, which would turn retention on
        reset = sorted(given.keys() - configs.keys())
        expected = None if guard.dry_run else old.configs
        return await alter_topic(client, guard, name, configs=configs, reset=reset, expected=expected)

    read = partial(client.topics.describe, name, timeout=TIMEOUT)
    edit = Edit(arguments, f"topic {name!r}", given, read, lambda topic: {**topic.configs})
    if not guard.dry_run:
        result = await edit.apply(write)
        return topic_json(result.value) | warnings_json(result)
    old = await edit.current()
    result = await write(old)
    plan = {"effects": result.warnings, "confirmed": edit.confirmed(old)}
    return with_losses(plan, preview_json(guard, result))


def given_configs(arguments: Arguments) -> dict[str, str]:
    """Return the `configs` that have a value."""
    return {name: str(value).strip() for name, value in arguments.mapping("configs").items() if value not in (None, "")}
