"""`quorumlog chaos`: runs fault injection and checks the clients' history."""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from quorumlog.chaos.checkers.verdict import Verdict
from quorumlog.chaos.cluster.command import check_command
from quorumlog.chaos.faults.catalogue import FAULTS, possible_here
from quorumlog.chaos.history.reading import read_facts
from quorumlog.chaos.judge import judge
from quorumlog.chaos.run.runner import Orders, Run
from quorumlog.chaos.run.schedule import (
    OF_A_MINORITY,
    OF_CLIENTS,
    check_kinds,
    check_without_workloads,
    faults_in,
    gentle_faults,
)
from quorumlog.chaos.run.setup import NETWORKS
from quorumlog.chaos.workloads.catalogue import WORKLOADS, check_workloads
from quorumlog.cli.arguments import add_output, duration, whole
from quorumlog.cli.errors import INTERRUPTED, UsageError
from quorumlog.cli.output import print_json
from quorumlog.errors import InvalidRequest
from quorumlog.proto.paths import path_argument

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
    gentle = ", ".join(OF_CLIENTS + OF_A_MINORITY)
    faults = f"{', '.join(FAULTS)}, or all (default kill; with a command, one at a time of {gentle})"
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
        "and QUORUMLOG_MQTT",
    )
    run.set_defaults(run=run_chaos)
    again = verbs.add_parser("judge", help="check a recorded run again", epilog=EXIT_CODES)
    again.add_argument("directory", type=path_argument, help="folder of the run")
    add_output(again)
    again.set_defaults(run=judge_again)


def run_chaos(arguments: argparse.Namespace) -> int:
    """Run and judge; returns the exit code."""
    if importlib.util.find_spec("rocksdict") is None:  # judging needs no server, running does
        raise UsageError("chaos run needs: pip install '.[chaos]' in a clone of quorumlog", "")
    orders = orders_of(arguments)
    directory = orders.directory
    try:
        asyncio.run(interruptible(Run(orders, _say).run()))
    except (KeyboardInterrupt, asyncio.CancelledError):
        _say(f"interrupted; the partial run is in {directory}")
        return INTERRUPTED
    verdict = judge(directory)
    if verdict.exit_code == 0:
        shutil.rmtree(directory / "data")  # the nodes' data; the history and logs stay
    return _tell(verdict, directory, orders.seed, arguments.output)


def orders_of(arguments: argparse.Namespace) -> Orders:
    """Build the run's options. A replay takes those not given from the original run. Raises InvalidRequest."""
    command = _command(arguments.application)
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
        faults = gentle_faults(network, nodes) if command else ("kill",)
    elif arguments.faults == ("all",):
        faults = tuple(kind for kind in _all_faults(network, nodes) if workloads or not FAULTS[kind].needs_workload)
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
        spare_stdout=arguments.output == "json",
        in_turn=bool(command) and arguments.faults is None,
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
    return _tell(verdict, arguments.directory, None, arguments.output)


def _tell(verdict: Verdict, directory: Path, seed: int | None, output: str) -> int:
    if output == "json":
        told = {"directory": str(directory)} | ({} if seed is None else {"seed": seed})
        print_json(told | verdict.to_json())
    else:
        print(verdict.to_text())
        print(f"the run is in {directory}" + ("" if seed is None else f"; its seed is {seed}"))
        if verdict.application is not None:
            print(f"the picture is in {directory / 'report.html'}")
    return verdict.exit_code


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
