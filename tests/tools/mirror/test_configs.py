"""Which topic configs a mirror copies."""

from quorumlog.common.mirrors.configs import COPIED
from quorumlog.node.metadata.configs import CONFIGS
from quorumlog.proto.names import MQTT_MARK
from quorumlog.tools.mirror.configs import translate
from quorumlog.tools.mirror.source import Config

NOT_COPIED = {
    "durability",  # it has only one value
    # The promotion sets these. Until then, the archive has no chain of the copy.
    "archive.id",
    "remote.log.delete.on.disable",
    "remote.storage.enable",
    "schemas.deletable",  # a standby's registry stays guarded
    "schemas.first.id",  # a standby chooses its own, clear of the source's ids
}


def test_every_config_with_an_effect_is_copied():
    with_effect = {name for name, row in CONFIGS.items() if not row.help.startswith("No effect")}
    assert with_effect == {*COPIED, *NOT_COPIED}, "add a new config to COPIED, or say above why a standby needs none"


def test_the_mark_of_mqtt_is_copied_only_where_it_is_set():
    """`translate` returns the configs to set, and the names that it leaves out."""
    assert translate({MQTT_MARK: Config("true", own=True)}) == ({MQTT_MARK: "true"}, [])
    assert translate({MQTT_MARK: Config("false", own=False)}) == ({}, [])
