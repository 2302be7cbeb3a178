"""Turns the configs of a source's topic into ours."""

from collections.abc import Mapping

from quorumlog.common.mirrors.configs import COPIED, SOFT_DEFAULTS
from quorumlog.core.producer.send_plan import MESSAGE_BYTES_MAX
from quorumlog.proto.names import MQTT_MARK, SCHEMAS_FIRST_ID
from quorumlog.tools.mirror.source import Config


def translate(source: Mapping[str, Config]) -> tuple[dict[str, str], list[str]]:
    """Return the configs to set here, and those of the topic that are left out or lowered."""
    configs = {name: source[name].value.strip() for name in COPIED if name in source}
    left_out = [name for name, config in source.items() if config.own and name not in (*COPIED, SCHEMAS_FIRST_ID)]
    for name, default in SOFT_DEFAULTS.items():
        if configs.get(name) == default and not source[name].own:
            del configs[name]
    if configs.get(MQTT_MARK) != "true":
        configs.pop(MQTT_MARK, None)
    for name in ("retention.ms", "retention.bytes"):
        if configs.get(name, "").startswith("-"):
            configs[name] = "-1"
    if int(configs.get("max.message.bytes", 0)) > MESSAGE_BYTES_MAX:
        configs["max.message.bytes"] = str(MESSAGE_BYTES_MAX)
        left_out.append("max.message.bytes")
    return configs, sorted(left_out)
