"""`quorumlog chaos`: runs fault injection and checks the clients' history."""

import argparse
import asyncio
import importlib.util
import secrets
import shlex
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from quorumlog.chaos.checkers.verdict import Finding, Verdict
from quorumlog.chaos.cluster.command import check_command
from quorumlog.chaos.cluster.workers import worker_argv
from quorumlog.chaos.faults.catalogue import FAULTS, possible_here
from quorumlog.chaos.history.reading import read_facts
from quorumlog.chaos.judge import judge
from quorumlog.chaos.run.runner import Orders, Run, make_new
from quorumlog.chaos.run.schedule import (
    OF_A_MINORITY,
    OF_CLIENTS,
    OF_WORKERS,
    check_kinds,
    check_without_workloads,
    default_faults,
    faults_in,
)
from quorumlog.chaos.run.setup import NETWORKS
from quorumlog.chaos.workloads.catalogue import WORKLOADS, check_workloads
from quorumlog.cli.arguments import add_output, duration, whole
from quorumlog.cli.errors import INTERRUPTED, UsageError
from quorumlog.cli.output import print_json
from quorumlog.common.extras import install_hint
from quorumlog.common.paths import path_argument
from quorumlog.common.text import printable
from quorumlog.errors import InvalidRequest

NODES_MAX = 9
EXIT_CODES = (
    "Exit codes: 0 passed; 3 anomaly found; 4 invalid run (too little happened to judge it); 5 bug (a node failed or "
    "did not recover, or a client gave up); 6 the command after -- failed."
)


def chaos(parser: argparse.ArgumentParser) -> None:
    """Inject faults into a temporary cluster and check the results."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    run = verbs.add_parser(
        "run", help="start a cluster, inject faults, and check the history or your own command", epilog=EXIT_CODES
    )
    run.add_argument("--nodes", type=int, help="number of nodes (default 3)")
    run.add_argument("--seconds", type=duration, default=60.0, help="how long to inject faults (default 60)")
    run.add_argument("--seed", type=whole, help="seed of the fault schedule (default: random, and printed)")
    run.add_argument(
        "--runs", type=whole, default=1, metavar="N", help="try up to N seeds in a row, until a run fails (default 1)"
    )
    run.add_argument(
        "--worker",
        action="append",
        metavar="COMMAND",
        help="a process of yours to kill, pause and restart while the command after -- runs; may be repeated",
    )
    around_a_command = ", ".join(OF_CLIENTS + OF_A_MINORITY)
    faults = (
        f"{', '.join(FAULTS)}, or all (default kill; with a command, {around_a_command}; "
        f"with --worker, also {', '.join(OF_WORKERS)})"
    )
    run.add_argument("--faults", type=_names, metavar="A,B", help=faults)
    workloads = f"{', '.join(WORKLOADS)} (default log; with a command, none)"
    run.add_argument("--workloads", type=_names, metavar="A,B", help=workloads)
    run.add_argument(
        "--network",
        choices=tuple(NETWORKS),
        help="how nodes are connected: through a proxy, or in network namespaces, which needs root (default proxy)",
    )
    run.add_argument(
        "--schedule",
        type=path_argument,
        metavar="FILE",
        help="replay the schedule.json of another run; the run.json beside it gives nodes, seed, workloads and network",
    )
    run.add_argument(
        "--directory", type=path_argument, help="a new folder for the run (default: a temporary one, printed)"
    )
    add_output(run)
    run.add_argument(
        "application",
        nargs=argparse.REMAINDER,
        metavar="-- COMMAND",
        help="your program, which gets the addresses in QUORUMLOG_BOOTSTRAP, QUORUMLOG_KAFKA, QUORUMLOG_AMQP "
        "and QUORUMLOG_MQTT, and an empty folder in QUORUMLOG_SCRATCH",
    )
    run.set_defaults(run=run_chaos)
    again = verbs.add_parser("judge", help="check a recorded run again", epilog=EXIT_CODES)
    again.add_argument("directory", type=path_argument, help="folder of the run")
    add_output(again)
    again.set_defaults(run=judge_again)


def run_chaos(arguments: argparse.Namespace) -> int:
    """Run and judge; returns the exit code."""
    if importlib.util.find_spec("rocksdict") is None:  # judging needs no server, running does
        raise UsageError(f"chaos run needs: {install_hint('chaos')}", "")
    if arguments.runs < 1:
        raise UsageError(f"--runs {arguments.runs} would run nothing", "give 1 or more")
    first = orders_of(arguments)
    exit_codes = []
    for orders in _each_run(first, arguments.runs):
        try:
            asyncio.run(interruptible(Run(orders, _say).run()))
        except KeyboardInterrupt, asyncio.CancelledError:
            _say(f"interrupted; the partial run is in {orders.directory}")
            return INTERRUPTED
        verdict = judge(orders.directory)
        exit_codes.append(verdict.exit_code)
        if verdict.exit_code == Finding.PASSED.exit_code:
            shutil.rmtree(orders.directory / "data")  # the nodes' data; the history and logs stay
        has_failed = verdict.exit_code not in (Finding.PASSED.exit_code, Finding.INVALID.exit_code)
        # Standard output gets one JSON document, that of the last run.
        if arguments.output != "json" or has_failed or len(exit_codes) == arguments.runs:
            repeat = _repeating(arguments, orders.seed) if has_failed else None
            _tell(verdict, orders.directory, arguments.output, seed=orders.seed, runs=len(exit_codes), repeat=repeat)
        if has_failed:
            return verdict.exit_code
    if arguments.runs > 1:
        _say(f"{exit_codes.count(Finding.PASSED.exit_code)} of {arguments.runs} runs passed, and none failed")
    return min(exit_codes)  # invalid only if all were


def _each_run(first: Orders, runs: int) -> Iterator[Orders]:
    """The orders for each of `--runs`. Several runs get consecutive seeds, and a folder each. Raises InvalidRequest."""
    if runs == 1:
        yield first
        return
    make_new(first.directory)
    for number, seed in enumerate(range(first.seed, first.seed + runs), 1):
        _say(f"run {number} of {runs}")
        yield replace(first, seed=seed, directory=first.directory / f"seed-{seed}")


def _repeating(arguments: argparse.Namespace, seed: int) -> str:
    """The shell command that repeats the run with this seed, in a new folder."""
    words = ["quorumlog", "chaos", "run", "--seed", str(seed), "--seconds", f"{arguments.seconds:.12g}"]
    for name in "nodes", "faults", "workloads", "network", "schedule":
        value = getattr(arguments, name)
        if value is not None:
            words += [f"--{name}", ",".join(value) if isinstance(value, tuple) else str(value)]
    for worker in arguments.worker or ():
        words += ["--worker", worker]
    return shlex.join([*words, *arguments.application])


def orders_of(arguments: argparse.Namespace) -> Orders:
    """Build the run's options. A replay takes those not given from the original run. Raises InvalidRequest."""
    command = _command(arguments.application)
    workers = tuple(map(worker_argv, arguments.worker or ()))
    if workers and not command:
        raise UsageError(
            "--worker needs a command after --, which gives the workers work and checks their results",
            "as in: quorumlog chaos run --worker 'python worker.py' -- python check.py",
        )
    told: dict[str, Any] = {"nodes": 3, "seed": secrets.randbits(32), "network": "proxy"}
    if arguments.schedule is not None and (facts := arguments.schedule.parent / "run.json").exists():
        told |= read_facts(facts)
        if not told.get("workloads") or (command and "application" not in told):
            told.pop("workloads", None)  # beside a command, only those run that were asked for
    told |= {name: value for name, value in vars(arguments).items() if value is not None}
    nodes = told["nodes"]
    network = told["network"]
    if not 1 <= nodes <= NODES_MAX:
        raise InvalidRequest(
            f"--nodes {nodes} is not between 1 and {NODES_MAX}", hint="3 nodes tolerate one failure, 5 tolerate two"
        )
    workloads = () if command and "workloads" not in told else check_workloads(told.get("workloads", ("log",)))
    if arguments.faults is None:
        faults = default_faults(network, nodes, has_workers=bool(workers)) if command else ("kill",)
    elif arguments.faults == ("all",):
        faults = tuple(
            kind
            for kind in _all_faults(network, nodes)
            if (workloads or not FAULTS[kind].needs_workload) and (workers or not FAULTS[kind].needs_worker)
        )
    else:
        faults = check_kinds(arguments.faults)
    if not workloads:
        check_without_workloads(faults)
    # Absolute, because each node resolves paths against its own folder.
    directory = (arguments.directory or Path(tempfile.mkdtemp(prefix="quorumlog-chaos-"))).absolute()
    return Orders(
        directory,
        nodes,
        arguments.seconds,
        told["seed"],
        faults,
        workloads,
        arguments.schedule,
        network,
        command,
        stdout_to_stderr=arguments.output == "json",
        in_turn=bool(command) and arguments.faults is None,
        workers=workers,
    )


def _command(rest: list[str]) -> tuple[str, ...]:
    """The words after `--`. Raises UsageError or InvalidRequest."""
    if not rest:
        return ()
    if rest[0] != "--" or len(rest) == 1:
        problem = "there is no command after --" if rest == ["--"] else f"unexpected argument {rest[0]!r}"
        raise UsageError(problem, "give the options first, as in: quorumlog chaos run --seconds 30 -- python app.py")
    check_command(rest[1:])
    return tuple(rest[1:])


def _all_faults(network: str, nodes: int) -> tuple[str, ...]:
    possible = possible_here()
    left_out = [kind for kind in FAULTS if kind not in possible]
    if left_out:
        _say(f"there is no C compiler, so these faults are left out: {', '.join(left_out)}")
    return tuple(kind for kind in faults_in(network) if kind in possible and FAULTS[kind].nodes_min <= nodes)


def judge_again(arguments: argparse.Namespace) -> int:
    """Check a saved run; returns the exit code."""
    verdict = judge(arguments.directory)
    _tell(verdict, arguments.directory, arguments.output)
    return verdict.exit_code


def _tell(
    verdict: Verdict,
    directory: Path,
    output: str,
    *,
    seed: int | None = None,
    runs: int | None = None,
    repeat: str | None = None,
) -> None:
    """Print a verdict. `runs` counts the runs so far, and `repeat` is the command that repeats a failed one."""
    if output == "json":
        told = {"directory": str(directory), "seed": seed, "runs": runs, "repeat": repeat}
        print_json({name: value for name, value in told.items() if value is not None} | verdict.to_json())
        return
    print(verdict.to_text())
    print(f"the run is in {directory}" + ("" if seed is None else f"; its seed is {seed}"))
    if verdict.application is not None:
        print(f"the picture and the program's output are in {directory / 'report.html'}")
    if repeat is not None:
        print("repeat it with: " + printable(repeat, keep="\n\t"))
    sys.stdout.flush()  # before the next run's command prints


async def interruptible(work: Awaitable[None]) -> None:
    """Await `work`, and treat SIGTERM and SIGHUP like Ctrl-C."""
    task = asyncio.current_task()
    assert task is not None
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    await work


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def _names(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name.strip() for name in text.split(",") if name.strip()))
