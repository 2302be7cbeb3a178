"""The configuration: every refusal names the setting and what to write instead."""

import re
import subprocess
import sys
import tomllib
from dataclasses import fields
from pathlib import Path

import pytest

from quorumlog.cli.main import main
from quorumlog.node.config.fields import FIELDS, setting_of
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.config.sources import load_config, misspelt_in
from quorumlog.node.errors import ConfigError

pytestmark = pytest.mark.processes

GOOD = """
node_id = 1
data = "data"
client_address = "127.0.0.1:7070"
peer_address = "127.0.0.1:7170"
"""


def load(folder: Path, text: str | bytes, **environment: str) -> NodeConfig:
    path = folder / "node.toml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return load_config(path, environment)


def refusal(folder: Path, text: str | bytes) -> str:
    with pytest.raises(ConfigError) as refused:
        load(folder, text)
    message = str(refused.value)
    assert message.startswith(str(folder / "node.toml")), "the file is named first"
    return message


def test_the_four_settings_that_are_needed_are_enough(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD)
    assert config.data == tmp_path / "data", "relative to the file"
    assert config.coordination
    assert config.cluster_id_bytes is None


def test_whole_seconds_are_seconds(tmp_path: Path) -> None:
    assert load(tmp_path, GOOD + "stop_timeout_seconds = 3").stop_timeout_seconds == 3.0


def test_scrubbing_has_a_rate_a_period_and_an_end(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD)
    assert (config.scrub_bytes_per_second, config.scrub_period_seconds) == (32 << 20, 86_400.0)
    config = load(tmp_path, GOOD + "scrub_bytes_per_second = 1_000_000\nscrub_period_seconds = 3600")
    assert (config.scrub_bytes_per_second, config.scrub_period_seconds) == (1e6, 3600.0)
    assert load(tmp_path, GOOD + "scrub_bytes_per_second = 0").scrub_bytes_per_second == 0


def test_a_cluster_id_is_taken_with_or_without_hyphens(tmp_path: Path) -> None:
    with_hyphens = load(tmp_path, GOOD + 'cluster_id = "00112233-4455-6677-8899-aabbccddeeff"')
    assert with_hyphens.cluster_id_bytes == bytes.fromhex("00112233445566778899aabbccddeeff")


@pytest.mark.parametrize("whom", ["client", "peer"])
@pytest.mark.parametrize("everywhere", ["0.0.0.0:7999", "[::]:7999"])
def test_a_node_that_listens_everywhere_has_to_say_where_it_is(tmp_path: Path, whom: str, everywhere: str) -> None:
    lines = [line for line in GOOD.splitlines() if not line.startswith(f"{whom}_address")]
    text = "\n".join([*lines, f'{whom}_address = "{everywhere}"'])
    assert f"set {whom}_advertised" in refusal(tmp_path, text)
    assert f"set {whom}_advertised" in refusal(tmp_path, f'{text}\n{whom}_advertised = "{everywhere}"')
    load(tmp_path, f'{text}\n{whom}_advertised = "node-1.example:7999"')


@pytest.mark.parametrize("missing", ["node_id", "data", "client_address", "peer_address"])
def test_a_setting_that_is_missing_is_named(tmp_path: Path, missing: str) -> None:
    text = "\n".join(line for line in GOOD.splitlines() if not line.startswith(missing))
    assert f"{missing!r} is missing" in refusal(tmp_path, text)


@pytest.mark.parametrize(
    ("line", "named"),
    [
        ("tick_second = 1", "did you mean tick_seconds?"),
        ("zzz = 1", "settings are node_id"),
        ('tick_seconds = "fast"', "tick_seconds = 'fast' is not a duration"),
        ("election_ticks = true", "election_ticks = True must be a whole number"),
        ("coordination = 1", "coordination = 1 must be true or false"),
        ("tick_seconds = nan", "tick_seconds = nan is not between 0.001 and 10"),
        ("tick_seconds = 0", "tick_seconds = 0.0 is not between 0.001 and 10"),
        ("produce_timeout_seconds = nan", "produce_timeout_seconds = nan is not between"),
        ("produce_timeout_seconds = -1", "produce_timeout_seconds = -1.0 is not between"),
        ("retention_check_seconds = inf", "retention_check_seconds = inf is not between"),
        ("stop_timeout_seconds = -0.5", "stop_timeout_seconds = -0.5 is not between"),
        ("disk_free_bytes_min = -1", "disk_free_bytes_min = -1 is not at least 1, or 0, which disables the check"),
        ("scrub_bytes_per_second = -1", "or 0, which turns it off"),
        ("scrub_bytes_per_second = nan", "scrub_bytes_per_second = nan is not between"),
        ("scrub_period_seconds = 0", "scrub_period_seconds = 0.0 is not between"),
        ("group_retention_seconds = 60", "group_retention_seconds = 60.0 is not between 3,600 and 1,000,000,000"),
        ("moving_groups_max = 0", "moving_groups_max = 0 is not at least 1"),
        ("heartbeat_ticks = 6", "heartbeat_ticks = 6 and election_ticks = 10 contradict each other"),
        ("heartbeat_ticks = 0", "heartbeat_ticks = 0"),
        ('log_level = "loud"', "log_level = 'loud' is not one of debug, info"),
        ('cluster_id = "mine"', "cluster_id = 'mine' is not a UUID"),
        ('client_advertised = "example.org"', "client_advertised = 'example.org' is not host:port"),
        ('peer_advertised = "example.org:0"', "needs a port other than 0"),
        ('peers = "a:7170"', "peers = 'a:7170' must be a list of quoted strings"),
        ('peers = ["a"]', "peers = 'a' is not host:port"),
        ('peers = ["a:86606"]', "a number up to 65535"),
        ('peers = ["a:1:2"]', "neither a host name nor an IP address"),
        ('peers = ["10.0.0.256:1"]', "neither a host name nor an IP address"),
        ('client_advertised = "http://a:1"', "leave out 'http://'"),
        ('client_advertised = "a:1,b:2"', "give one address"),
        ('tls = "$HOME/tls"', "write the full path"),
        ("memory_bytes = 2GiB", "quotes around"),
        ('memory_bytes = "2G"', "is not a size"),
        ("rack = \u201ca\u201d", "typographic quote"),
        ("this is no TOML", "is not TOML"),
    ],
)
def test_a_setting_that_cannot_be_is_named_with_its_fix(tmp_path: Path, line: str, named: str) -> None:
    assert named in refusal(tmp_path, GOOD + line)


@pytest.mark.parametrize(
    ("good", "bad", "named"),
    [
        ("node_id = 1", "node_id = 0", "node_id = 0 is not between 1 and"),
        ("node_id = 1", "node_id = 2147483648", "node_id = 2147483648 is not between"),
        ("127.0.0.1:7170", "127.0.0.2:7070", "both at port 7070: they need a port each"),
        ("node_id", 'http_address = "7270"\nnode_id', "http_address = '7270' is not host:port"),
        ("127.0.0.1:7170", "7170", "peer_address = '7170' is not host:port"),
        ("127.0.0.1:7170", "host:port", "peer_address = 'host:port' is not host:port"),
        ("127.0.0.1:7170", "host:70000", "is not host:port"),
    ],
)
def test_values_that_are_needed_are_checked(tmp_path: Path, good: str, bad: str, named: str) -> None:
    assert named in refusal(tmp_path, GOOD.replace(good, bad))


def test_a_file_that_is_no_text_is_refused_by_name(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(b"# caf\xe9")
    with pytest.raises(ConfigError, match="line 1 is not valid UTF-8"):
        load_config(path, {})


def test_a_file_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"none\.toml.*--config"):
        load_config(tmp_path / "none.toml", {})


def test_every_time_has_its_bounds(tmp_path: Path) -> None:
    times = [field.name for field in fields(NodeConfig) if field.name.endswith("_seconds")]
    for name in times:
        assert name in refusal(tmp_path, GOOD + f"{name} = nan")


def test_a_file_of_a_windows_editor_is_read(tmp_path: Path) -> None:
    assert load(tmp_path, GOOD.replace("\n", "\r\n").encode("utf-8-sig")).node_id == 1


def test_every_number_has_its_bounds() -> None:
    assert [name for name, one in FIELDS.items() if one.type in (int, float) and not setting_of(one).between] == []


# --------------------------------------------------------------------------------------------------------- environment


def test_variables_go_before_the_file(tmp_path: Path) -> None:
    config = load(
        tmp_path,
        GOOD + 'rack = "a"\nhost = "kept"',
        QUORUMLOG_NODE_ID="7",
        QUORUMLOG_RACK="12",
        QUORUMLOG_HOST="",
        QUORUMLOG_TICK_SECONDS="0.2",
        QUORUMLOG_COORDINATION="False",
    )
    assert (config.node_id, config.rack, config.host) == (7, "12", "kept")
    assert (config.tick_seconds, config.coordination) == (0.2, False)


def test_variables_alone_are_enough() -> None:
    environment = {
        "QUORUMLOG_NODE_ID": "1",
        "QUORUMLOG_DATA": "data",
        "QUORUMLOG_CLIENT_ADDRESS": "127.0.0.1:7070",
        "QUORUMLOG_PEER_ADDRESS": "127.0.0.1:7170",
    }
    assert load_config(None, environment).data == Path("data").resolve()
    del environment["QUORUMLOG_DATA"]
    with pytest.raises(ConfigError, match=r"'data' is missing.*QUORUMLOG_DATA"):
        load_config(None, environment)


def test_a_file_can_shut_variables_out(tmp_path: Path) -> None:
    config = load(tmp_path, GOOD + "environment = false", QUORUMLOG_DATA="/production", QUORUMLOG_ENVIRONMENT="true")
    assert config.data == tmp_path / "data"


@pytest.mark.parametrize("text", ["quick", "0"])
def test_a_variable_that_cannot_be_is_blamed_and_no_other(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"node\.toml and QUORUMLOG_TICK_SECONDS: tick_seconds = "):
        load(tmp_path, GOOD, QUORUMLOG_TICK_SECONDS=text, QUORUMLOG_RACK="a")


def test_a_misspelt_variable_is_told_of_and_those_of_others_are_not() -> None:
    others = ("BOOTSTRAP", "CLIENT_TLS", "PORT", "SERVICE_HOST", "PORT_7070_TCP_ADDR", "PRELOAD_DATA", "RACK")
    environment = dict.fromkeys((f"QUORUMLOG_{name}" for name in (*others, "NODEID")), "1")
    assert list(misspelt_in(environment)) == [
        "QUORUMLOG_NODEID is not a setting and is ignored: did you mean QUORUMLOG_NODE_ID?"
    ]


# ---------------------------------------------------------------------------------------------------- quorumlog config


def test_the_file_of_config_init_can_be_used_as_it_is_and_with_any_line_taken_in(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "init"]) == 0
    text = capsys.readouterr().out
    assert set(re.findall(r"^(?:# )?(\w+) = ", text, re.MULTILINE)) == set(FIELDS)
    plain = load(tmp_path, text)
    full = load(tmp_path, re.sub(r"^# (\w+ = )", r"\1", text, flags=re.MULTILINE))
    for name, one in FIELDS.items():
        assert setting_of(one).example or getattr(full, name) == getattr(plain, name), f"{name} shows its default"


def test_config_check_prints_what_was_chosen_and_by_which_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    load(tmp_path, GOOD + "tick_seconds = 0.1")
    monkeypatch.setenv("QUORUMLOG_RACK", "a")
    check = ["config", "check", "--config", str(tmp_path / "node.toml")]
    assert main(check) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [
        'peer_address = "127.0.0.1:7170"',
        'rack = "a"  # QUORUMLOG_RACK',
    ]
    assert not (tmp_path / "data").exists()
    monkeypatch.setenv("QUORUMLOG_ELECTION_TICKS", "3")
    assert main(check) == 1
    assert "contradict each other" in capsys.readouterr().err


@pytest.mark.slow
def test_config_check_escapes_what_the_encoding_of_its_output_lacks(tmp_path: Path) -> None:
    load(tmp_path, GOOD)
    command = sys.executable, "-m", "quorumlog", "config", "check", "--config", tmp_path / "node.toml"
    printed = subprocess.check_output(command, env={"PYTHONIOENCODING": "ascii", "QUORUMLOG_RACK": "Zürich"})
    assert tomllib.loads(printed.decode("ascii"))["rack"] == "Zürich"


def test_config_explain_tells_default_unit_range_and_how_it_changes(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "explain", "tick_seconds"]) == 0
    assert capsys.readouterr().out.splitlines()[2:] == [
        "  default  0.1",
        "  unit     seconds",
        "  range    between 0.001 and 10 seconds",
        "  variable QUORUMLOG_TICK_SECONDS",
        "  changes  with a restart",
    ]
    assert main(["config", "explain"]) == 0
    assert capsys.readouterr().out.count("  default  ") == len(FIELDS)
    assert main(["config", "explain", "tick"]) == 2


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_saved_on_windows_gives_the_same_settings(tmp_path, encoding):
    assert load(tmp_path, GOOD.replace("\n", "\r\n").encode(encoding)) == load(tmp_path, GOOD)


def test_units_and_address_lists_in_files_and_variables(tmp_path):
    text = GOOD + 'tick_seconds = "50ms"\nscrub_bytes_per_second = "2MB/s"\npeers = ["a:1, [::1]:2"]'
    variables = {"\ufeffQUORUMLOG_MEMORY_BYTES": "1GiB\r", "QUORUMLOG_LOG_LEVEL": '"DEBUG"\r', "QUORUMLOG_TLS": "\r"}
    config = load(tmp_path, text, **variables)
    assert (config.tick_seconds, config.scrub_bytes_per_second, config.peers) == (0.05, 2e6, ("a:1", "[::1]:2"))
    assert (config.memory_bytes, config.log_level, config.tls) == (1 << 30, "debug", None)


def test_a_tilde_is_the_home_folder_unless_data_is_already_under_that_name(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    text = GOOD.replace('"data"', '"~/x"')
    assert load(tmp_path, text).data == tmp_path / "home/x"
    assert not caplog.text
    (tmp_path / "~/x/db").mkdir(parents=True)
    assert load(tmp_path, text).data == tmp_path / "~/x"
    assert "is taken literally" in caplog.text


def test_an_archive_is_a_bucket_or_a_folder_relative_to_the_file(tmp_path: Path) -> None:
    assert load(tmp_path, GOOD + 'archive = "lake"').archive == str(tmp_path / "lake")
    assert load(tmp_path, GOOD + 'archive = " s3://lake/prod "').archive == "s3://lake/prod"
