"""`quorumlog chaos run -- COMMAND`, with real processes."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog.chaos.faults.processes import process_state
from quorumlog.chaos.history.reading import read
from quorumlog.chaos.report.timeline import timeline
from quorumlog.chaos.run import application
from quorumlog.cli.main import main
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# Uses all three protocols, and fails once the fault has begun.
PROGRAM = """
import os, pathlib, sys, time
import confluent_kafka, pika, quorumlog

client = quorumlog.connect()
client.topics.create("mine", partitions=1)
client.topics.create("single", replicas=1)
kafka = confluent_kafka.Producer({"bootstrap.servers": os.environ["QUORUMLOG_KAFKA"]})
kafka.produce("mine", b"first")
kafka.flush()
with client.consumer("mine", group="readers", start="earliest") as consumer:
    next(iter(consumer))
    consumer.commit()
kafka.produce("mine", b"second")
kafka.flush()
channel = pika.BlockingConnection(pika.URLParameters("amqp://" + os.environ["QUORUMLOG_AMQP"].split(",")[0])).channel()
channel.queue_declare("jobs", durable=True)
channel.basic_publish("", "jobs", b"job")
history = pathlib.Path(sys.argv[1], "history")
for name, awaited in ("samples", '"group readers":1,"queue jobs":1'), ("nemesis", "invoke"):
    while awaited not in (history / f"{name}.jsonl").read_text():
        time.sleep(0.1)
print("arguments:", *sys.argv[2:], flush=True)
os._exit(7)
"""


def command(folder, *more):
    return [sys.executable, "-m", "quorumlog", "chaos", "run", "--directory", str(folder), *map(str, more)]


def is_gone(pid):
    return process_state(pid) in ("", "Z")


def test_a_failing_command_ends_the_faults_and_has_its_own_verdict(tmp_path):
    fault = {"at_seconds": 5, "fault": "client_delay", "seconds": 3600}
    fault["parameters"] = {"ways": [[1, 0], [0, 1]], "delay_seconds": 0.01, "jitter_seconds": 0.0}
    (schedule := tmp_path / "schedule.json").write_text(json.dumps([fault]))
    folder = tmp_path / "run"
    words = command(folder, "--schedule", schedule, "--output", "json", "--", sys.executable, "-c", PROGRAM, folder)
    environment = os.environ | {"QUORUMLOG_CLIENT_TLS": "/of/another/cluster"}
    ran = subprocess.run([*words, "--", "--seed"], capture_output=True, text=True, env=environment, check=False)
    assert ran.returncode == 6, ran.stderr
    assert "arguments: -- --seed" in ran.stderr
    said = json.loads(ran.stdout)
    assert (said["verdict"], said["application"]["verdict"], said["application"]["exit_code"]) == (
        "passed",
        "failed",
        7,
    )
    history = read(folder)
    assert history.samples[-1].written["mine"] == 2
    happened = timeline(history)
    assert set(happened.application.rates) == {"mine", "jobs"}
    assert "mine/0" in happened.reigns
    assert main(["chaos", "judge", str(folder)]) == 6


def test_a_command_that_does_not_end_gets_sigterm(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(application, "FINISH_SECONDS", 0.1)
    script = "trap 'echo stopping; exit 0' TERM; while :; do sleep 1; done"
    words = command(tmp_path, "--nodes", 1, "--seconds", 5.5, "--", "sh", "-c", script)
    assert main(words[3:]) == 0
    assert "stopping" in capfd.readouterr().out
    assert json.loads((tmp_path / "verdict.json").read_text())["application"]["overdue"]


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL], ids=lambda one: one.name)
def test_no_process_outlives_the_run(tmp_path, ending):
    program = "import subprocess; print(subprocess.Popen(['sleep', '999'], process_group=0).pid, flush=True); input()"
    words = command(tmp_path, "--nodes", 1, "--", sys.executable, "-c", program)
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        grandchild = int(run.stdout.readline())
        children = list(map(int, Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split()))
        assert len(children) >= 2
        run.send_signal(ending)
        assert run.wait(WAIT) == (130 if ending == signal.SIGINT else -ending)
        until(lambda: all(map(is_gone, [grandchild, *children])))


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--", "no-such-program"], "no-such-program"),
        (["--", __file__], "not executable"),
        (["--"], "no command"),
        (["true"], "unexpected argument"),
        (["--faults", "client_kill", "--", "true"], "--workloads"),
    ],
)
def test_a_mistake_is_named_before_anything_starts(tmp_path, capsys, words, named):
    assert main(command(tmp_path / "run", *words)[3:]) == 2
    assert named in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_a_script_without_its_interpreter_is_named(tmp_path, capsys):
    (script := tmp_path / "script").write_text("#!/no/such/shell\n")
    script.chmod(0o700)
    assert main(command(tmp_path / "run", "--nodes", 1, "--", script)[3:]) == 2
    assert "interpreter" in capsys.readouterr().err
