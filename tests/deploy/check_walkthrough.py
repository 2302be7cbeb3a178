"""The commands of the README's first section, word for word. `--rewrite` keeps what they print."""

import os
import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.tools import DEPLOY, ROOT, run, tool
from tests.harness.collector import Collector

pytestmark = pytest.mark.processes

TRANSCRIPT = Path(__file__).with_name("transcript.txt")


def commands() -> list[str]:
    section = (DEPLOY / "README.md").read_text().partition("\n## Three machines on one\n")[2].partition("\n## ")[0]
    script = "".join(re.findall(r"^```sh\n(.*?)^```", section, re.MULTILINE | re.DOTALL))
    return re.split(r"\n(?![ }]|done)", script.strip())


def prompted(command: str) -> str:
    return "$ " + command.replace("\n", "\n> ")


@pytest.mark.checks("run: its walk-through, in three network namespaces with TLS", "README.md")
@pytest.mark.usefixtures("own_network")
def test_a_new_user_gets_a_cluster_that_keeps_its_records_and_sends_telemetry(
    tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    tool("curl")
    # With a /run and process ids of its own, no namespace and no node outlives a failure.
    apart = "unshare", "--mount-proc", "--pid", "--kill-child"
    script = "exec 2>&1; mount -t tmpfs run /run\n"
    script += "".join(f"echo {shlex.quote(prompted(command))}\n{command}\n" for command in commands())
    with closing(Collector("0.0.0.0:4317")) as collector:
        environment = {"PATH": os.environ["PATH"], "TMPDIR": str(tmp_path)}
        said = run(*apart, "bash", "-e", "-o", "pipefail", "-c", script, cwd=ROOT, env=environment)

    for words in ("node 1 is not ready", "initialized with 3 nodes", "reloaded its TLS files"):
        assert words in said
    assert {"first", "second", "third"} <= set(said.splitlines())
    assert [node for node in (1, 2, 3) if "quorumlog.tls.certificate.remaining" not in collector.metrics(node)] == []
    assert any("serves cluster" in record.body.string_value for record in collector.logs())
    trace_id = collector.spans("send orders")[0].span.trace_id
    steps = "send orders", "append orders", "commit", "fetch orders"
    assert [step for step in steps if not collector.spans(step, trace_id)] == []

    if pytestconfig.getoption("rewrite"):
        received = f"metrics of nodes 1, 2 and 3, {len(collector.logs())} log records, and trace {trace_id.hex()}"
        TRANSCRIPT.write_text(f"{said}\n# The receiver at port 4317 has {received}:\n# {', '.join(steps)}\n")
    kept = "\n".join(re.findall(r"^[$>] .*", TRANSCRIPT.read_text(), re.MULTILINE))
    assert kept == "\n".join(map(prompted, commands())), "run: python -m tests.deploy --rewrite"
