"""`quorumlog chaos run -- COMMAND`, with real processes."""

import argparse
import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dev.docs import faults_run
from quorumlog.chaos import cli
from quorumlog.chaos.checkers.verdict import APPLICATION_FAILED
from quorumlog.chaos.cluster.command import Command
from quorumlog.chaos.cluster.output import Output
from quorumlog.chaos.cluster.workers import Worker
from quorumlog.chaos.faults.processes import process_state
from quorumlog.chaos.history.reading import read
from quorumlog.chaos.report.timeline import timeline
from quorumlog.chaos.run import application
from quorumlog.cli.main import main
from quorumlog.errors import InvalidRequest
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

# Uses all four protocols, and fails once the fault has begun.
PROGRAM = """
import os, pathlib, sys, time
import confluent_kafka, paho.mqtt.publish, pika, quorumlog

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
host, port = os.environ["QUORUMLOG_MQTT"].split(",")[0].split(":")
paho.mqtt.publish.single("sensors/1", b"21", qos=1, hostname=host, port=int(port))
history = pathlib.Path(sys.argv[1], "history")
for name, awaited in ("samples", '"group readers":1,"queue jobs":1'), ("nemesis", "invoke"):
    while awaited not in (history / f"{name}.jsonl").read_text():
        time.sleep(0.1)
print("arguments:", *sys.argv[2:], flush=True)
os._exit(7)
"""
# Prints its pid once it has a session of its own. Its parent is gone by then.
DAEMON = "echo $(setsid -f sh -c 'echo $$; exec sleep 999 >&-')"


def arguments(folder, *more):
    """Those of a run in this folder, for `main`."""
    return ["chaos", "run", "--directory", str(folder), *map(str, more)]


def command(folder, *more):
    """The same run as a process of its own."""
    return [sys.executable, "-m", "quorumlog", *arguments(folder, *more)]


def schedule_of_a_delay(folder, **times):
    """Write a schedule whose only fault delays both ways between node 1 and the clients (0). Returns its path."""
    parameters = {"ways": [[1, 0], [0, 1]], "delay_seconds": 0.01, "jitter_seconds": 0.0}
    path = folder / "schedule.json"
    path.write_text(json.dumps([times | {"fault": "client_delay", "parameters": parameters}]))
    return path


def is_gone(pid):
    return process_state(pid) in ("", "Z")  # no such process, or a zombie


def test_a_failing_command_ends_the_faults_and_has_its_own_verdict(tmp_path):
    folder = tmp_path / "run"
    schedule = schedule_of_a_delay(tmp_path, at_seconds=1, seconds=3600)
    words = command(folder, "--schedule", schedule, "--output", "json", "--", sys.executable, "-c", PROGRAM, folder)
    environment = os.environ | {"QUORUMLOG_CLIENT_TLS": "/of/another/cluster"}
    ran = subprocess.run([*words, "--", "--seed"], capture_output=True, text=True, env=environment, check=False)
    assert ran.returncode == APPLICATION_FAILED, ran.stderr
    assert "arguments: -- --seed" in ran.stderr
    said = json.loads(ran.stdout)
    assert said["verdict"] == "passed"
    assert (said["application"]["verdict"], said["application"]["exit_code"]) == ("failed", 7)
    history = read(folder)
    assert history.samples[-1].written["mine"] == 2
    assert any(not sample.silent for sample in history.samples)
    happened = timeline(history)
    assert set(happened.application.rates) == {"mine", "jobs", "mqtt"}
    assert "mine/0" in happened.reigns
    assert "arguments: -- --seed" in (folder / "report.html").read_text()
    assert main(["chaos", "judge", str(folder)]) == APPLICATION_FAILED


@pytest.mark.sweep(quick=0)
def test_a_command_that_does_not_end_gets_sigterm(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(application, "FINISH_SECONDS", 0.1)
    script = "trap 'echo stopping; exit 0' TERM; while :; do sleep 1; done"
    folder = tmp_path / "run"
    schedule = schedule_of_a_delay(tmp_path, at_seconds=0, seconds=0.1)
    words = arguments(folder, "--nodes", 1, "--schedule", schedule, "--seconds", 1, "--", "sh", "-c", script)
    assert main(words) == 0
    assert "stopping" in capfd.readouterr().out
    assert json.loads((folder / "verdict.json").read_text())["application"]["overdue"]


@pytest.mark.sweep(quick=0)
def test_runs_stop_at_the_first_failure_and_a_fault_that_met_nothing_is_not_counted(tmp_path, capfd):
    schedule = schedule_of_a_delay(tmp_path, at_seconds=0, seconds=0.1)
    script = 'sleep 1; case "$QUORUMLOG_SCRATCH" in */seed-8/*) exit 1; esac'
    options = ["--nodes", 1, "--schedule", schedule, "--seed", 7, "--runs", 3]  # the second run, of seed 8, fails
    options += ["--worker", "exit 3; ", "--output", "json"]
    assert main(arguments(tmp_path / "runs", *options, "--", "sh", "-c", script)) == APPLICATION_FAILED
    said = json.loads(capfd.readouterr().out)
    assert sorted(path.name for path in (tmp_path / "runs").iterdir()) == ["seed-7", "seed-8"]
    assert len(read(tmp_path / "runs/seed-8").faults) == 1
    assert (said["totals"]["faults"], said["application"]["faults_not_met"]) == ({}, ["client_delay"])
    assert said["application"]["workers"][0]["own_exits"] >= 1

    parser = argparse.ArgumentParser()
    cli.chaos(parser)
    repeat_options = shlex.split(said["repeat"])[3:]  # after "quorumlog chaos run"
    again = cli.orders_of(parser.parse_args(["run", "--directory", "again", *repeat_options]))
    assert (again.seed, again.nodes, again.replay) == (8, 1, schedule)
    assert (again.command, again.workers) == (("sh", "-c", script), (("sh", "-c", "exit 3; "),))


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("is_repaired", [False, True], ids=["buggy", "repaired"])
def test_the_guides_worker_fails_before_its_repair_and_passes_after_it(tmp_path, is_repaired):
    faults_run.save_program(tmp_path, is_repaired=is_repaired)
    options = ["--nodes", 1, "--seed", 1, "--seconds", 20, "--output", "json"]
    options += ["--worker", f"{sys.executable} worker.py"]
    # So short a run has time for only one kill. Longer jobs keep the worker busy, so that it cannot miss.
    worker = tmp_path / "worker.py"
    source = worker.read_text()
    assert "time.sleep(0.1)" in source
    worker.write_text(source.replace("time.sleep(0.1)", "time.sleep(0.6)"))
    words = command(tmp_path / "run", *options, "--", sys.executable, "check.py", 8)
    ran = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == (0 if is_repaired else APPLICATION_FAILED), ran.stderr
    lost = re.findall(r"^lost invoices: (.*)", ran.stderr, re.MULTILINE)[-1]
    assert (lost == "[]") == is_repaired
    assert {"worker_kill", "lost_replies"} <= set(json.loads(ran.stdout)["application"]["faults_met"])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL], ids=lambda one: one.name)
def test_no_process_outlives_the_run(tmp_path, ending):
    pid_file = tmp_path / "scratch/pid"
    worker = f"{DAEMON} > {pid_file}; sleep 999"
    words = command(tmp_path, "--nodes", 1, "--worker", worker, "--", "sh", "-c", f"{DAEMON}; read line")
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        grandchild = int(run.stdout.readline())
        until(lambda: pid_file.exists() and pid_file.read_text())
        children = list(map(int, Path(f"/proc/{run.pid}/task/{run.pid}/children").read_text().split()))
        assert len(children) >= 2
        run.send_signal(ending)
        assert run.wait(WAIT) == (128 + signal.SIGINT if ending == signal.SIGINT else -ending)
        until(lambda: all(map(is_gone, [grandchild, int(pid_file.read_text()), *children])))


def test_a_killed_worker_has_lost_no_line_and_its_lines_are_plain_text(tmp_path, capfd):
    # Like Ruby and C, sed holds back what it prints to a pipe.
    # The line has a colour, the sequence that clears the screen, and a byte that is no UTF-8.
    script = r"(printf '\033[31mred\033[0m \033[2J\377\r\n'; sleep 999) | sed ''"
    printed = []

    def has_printed():
        printed.append(capfd.readouterr().err)
        return any(printed)

    with contextlib.closing(Output(tmp_path, seconds=60, stdout_to_stderr=False)) as output:
        worker = Worker(
            "worker 1", ["sh", "-c", script], variables={}, output=output, are_groups_stalled=lambda since: False
        )
        worker.supervise()
        try:
            until(has_printed)
        finally:
            worker.kill(worker.pids())
    assert "".join(printed) == "worker 1: red \\x1b[2J\ufffd\n"


@pytest.mark.sweep(quick=0)
def test_in_a_terminal_the_command_prints_to_one_and_reads_what_is_typed(tmp_path):
    script = 'read answer; test -t 1 && test "$answer" = yes'
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as typing, open(terminal, "wb") as screen:
        typing.write(b"yes\n")
        words = command(tmp_path, "--nodes", 1, "--", "sh", "-c", script)
        assert subprocess.run(words, stdin=screen, stdout=screen, check=False).returncode == 0


def test_a_daemon_that_ignores_sigterm_is_killed_and_the_exit_code_is_the_commands():
    started = Command(["sh", "-c", f"trap '' TERM; {DAEMON}; kill 0; exit 7"], {}, reads_stdin=False)
    try:
        until(lambda: started.exit_code is not None)
        daemon = int(started.stdout.readline())
        started.signal(signal.SIGTERM)
        assert not started.is_gone
        assert not is_gone(daemon)
    finally:
        started.end()
        started.stdout.close()
        started.stderr.close()
    assert is_gone(daemon)
    assert started.exit_code == 7


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["--", "no-such-program"], "no-such-program"),
        (["--", __file__], "not executable"),
        (["--"], "no command"),
        (["true"], "unexpected argument"),
        (["--faults", "client_kill", "--", "true"], "--workloads"),
        (["--faults", "worker_kill", "--", "true"], "--worker"),
        (["--worker", "true"], "needs a command"),
        (["--worker", "no-such-program 1", "--", "true"], "no-such-program"),
        (["--worker", "python 'worker.py", "--", "true"], "quotation"),
        (["--worker", " ", "--", "true"], "empty"),
        (["--runs", "0", "--", "true"], "--runs"),
    ],
)
def test_a_mistake_is_named_before_anything_starts(tmp_path, capsys, words, named):
    assert main(arguments(tmp_path / "run", *words)) == 2
    assert named in capsys.readouterr().err
    assert not (tmp_path / "run").exists()


def test_a_script_without_its_interpreter_is_named(tmp_path):
    script = tmp_path / "script"
    script.write_text("#!/no/such/shell\n")
    script.chmod(0o700)
    with pytest.raises(InvalidRequest, match="cannot start") as raised:
        Command([str(script)], {}, reads_stdin=False)
    assert "interpreter" in raised.value.hint
