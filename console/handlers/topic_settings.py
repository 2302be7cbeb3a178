"""Shows and changes the settings of a topic."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final

from quorumlog.aio.managing import losses
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import invalid
from quorumlog.console.handlers.editing import Edit, change_rows
from quorumlog.console.handlers.losses import check_losses, with_losses
from quorumlog.console.rendering import setting
from quorumlog.descriptions import ConfigEntry, TopicDescription
from quorumlog.errors import QuorumlogError
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.tools.forms.descriptions import periods_in_words, topic_json
from quorumlog.tools.forms.effects import (
    REMARK_SECONDS,
    RETENTION_CONFIGS,
    SERVING_CONFIGS,
    check_serving_ends,
    config_remarks,
)

PARAMETERS: Final = "configs partitions expected dry_run confirm"


async def describe(account: Account, _: Arguments, name: str) -> Json:
    """Return a topic with all its settings, and `remarks` on those that have no effect or may not last."""
    topic = await account.client.topics.describe(name, timeout=TIMEOUT)
    entries = {entry.name: entry for entry in topic.config_entries}
    policy = CONFIGS["cleanup.policy"]  # nodes list it only once it is set
    entries.setdefault(policy.name, ConfigEntry(policy.name, policy.default, True, policy.help))
    topic = replace(topic, config_entries=tuple(entries[key] for key in sorted(entries)))
    return topic_json(topic) | {"remarks": await _remarks(account, topic, entries)}


async def alter(account: Account, arguments: Arguments, name: str) -> Json:
    """Change settings, where null restores the default, or raise the number of partitions."""
    topics = account.client.topics
    total = arguments.number("partitions", 1)
    given = arguments.mapping("configs")
    dry_run = arguments.flag("dry_run")
    if (total is None) == (not given):
        raise invalid("give either configs or partitions")
    if total is not None:
        return topic_json(await topics.add_partitions(name, total=total, validate_only=dry_run, timeout=TIMEOUT))

    def changes_of(old: TopicDescription) -> tuple[dict[str, str], list[str]]:
        """The configs to set, and those to reset."""
        configs = given_configs(arguments)
        if given.get("cleanup.policy") == old.configs.get("cleanup.policy") == "":
            configs["cleanup.policy"] = ""  # an empty field means the default, which would turn retention on
        return configs, sorted(given.keys() - configs.keys())

    async def write(old: TopicDescription) -> TopicDescription:
        configs, reset = changes_of(old)
        if SERVING_CONFIGS.intersection(reset):
            check_serving_ends(await topics.alter(name, set=configs, reset=reset, validate_only=True, timeout=TIMEOUT))
        if not dry_run:
            await check_losses(account, arguments, losses.alter_topic(name, configs, reset))
        expected = None if dry_run else old.configs
        return await topics.alter(
            name, set=configs, reset=reset, expected=expected, validate_only=dry_run, timeout=TIMEOUT
        )

    edit = Edit(
        arguments, f"topic {name!r}", given, lambda: topics.describe(name, timeout=TIMEOUT), lambda one: {**one.configs}
    )
    if not dry_run:
        new = await edit.apply(write)
        warnings = await warnings_on(account, new, given)
        return topic_json(new) | ({"warnings": warnings} if warnings else {})
    old = await edit.current()
    new = await write(old)
    plan = {
        "changes": change_rows(_shown(old, given), _shown(new, given)),
        "effects": await warnings_on(account, new, given),
        "confirmed": edit.confirmed(old),
    }
    return with_losses(plan, await check_losses(account, arguments, losses.alter_topic(name, *changes_of(old))))


def given_configs(arguments: Arguments) -> dict[str, str]:
    """Return the `configs` that have a value."""
    return {name: str(value).strip() for name, value in arguments.mapping("configs").items() if value not in (None, "")}


def _shown(topic: TopicDescription, names: Collection[str]) -> Json:
    values = {name: topic.configs.get(name, CONFIGS[name].default) for name in names}
    words = periods_in_words(values)
    return {
        name: (words.get(name) or setting(value, name) or "empty") + ("" if name in topic.configs else " (default)")
        for name, value in values.items()
    }


async def warnings_on(account: Account, topic: TopicDescription, changed: Collection[str]) -> list[str]:
    """Return a sentence for each of the configs that were just set and have no effect, or may not last."""
    entries = tuple(ConfigEntry(name, "", False, CONFIGS[name].help) for name in changed)
    names = [name for name in changed if topic.configs.get(name) != "-1"]
    return [*(await _remarks(account, replace(topic, config_entries=entries), names)).values()]


async def _remarks(account: Account, topic: TopicDescription, names: Collection[str]) -> dict[str, str]:
    is_trimmed = False
    if any(name in RETENTION_CONFIGS for name in names):
        with suppress(QuorumlogError):  # settings can be changed while a coordinator is missing
            is_trimmed = await account.client.topics.is_trimmed_by_archiver(topic.name, timeout=REMARK_SECONDS)
    return config_remarks(topic, names, is_trimmed=is_trimmed)
