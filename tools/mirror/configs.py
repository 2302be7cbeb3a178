"""Turns the configs of a source's topic into ours."""

from collections.abc import Mapping

from quorumlog.core.producer.send_plan import MESSAGE_BYTES_MAX
from quorumlog.proto.mirrors.configs import COPIED
from quorumlog.proto.names import MQTT_MARK
from quorumlog.tools.mirror.source import Config

MQTT_FEATURE_LEVEL = 12


def translate(source: Mapping[str, Config], feature_level: int) -> tuple[dict[str, str], list[str]]:
    """Return the configs to set here, and those of the topic that are left out or lowered."""
    configs = {name: source[name].value.strip() for name in COPIED if name in source}
    left_out = [name for name, config in source.items() if config.own and name not in COPIED]
    if configs.pop(MQTT_MARK, "false") == "true":
        if feature_level >= MQTT_FEATURE_LEVEL:
            configs[MQTT_MARK] = "true"
        else:
            left_out.append(MQTT_MARK)  # from this list, an upgraded cluster sets it after the promotion
    for name in ("retention.ms", "retention.bytes"):
        if configs.get(name, "").startswith("-"):
            configs[name] = "-1"
    if int(configs.get("max.message.bytes", 0)) > MESSAGE_BYTES_MAX:
        configs["max.message.bytes"] = str(MESSAGE_BYTES_MAX)
        left_out.append("max.message.bytes")
    return configs, sorted(left_out)
