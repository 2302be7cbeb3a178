"""Starts the cluster, runs the scenario, and prints the result."""

import asyncio
import sys

from quorumlog.cli.demo.screen import Screen
from quorumlog.cli.demo.story import Outcome, Story
from quorumlog.cli.errors import FAILED, INTERRUPTED, describe
from quorumlog.errors import QuorumlogError
from quorumlog.testing.cluster import DevCluster, end_in_order

NODES = 3
PROVES_NOTHING = 4


def main() -> int:
    """Run the demo; returns its exit code."""
    end_in_order()
    screen = Screen()
    cluster = DevCluster(NODES, "quorumlog-demo-")
    try:
        screen.event(f"starting {NODES} nodes in {cluster.folder}")
        with cluster:
            outcome = _run(cluster, screen)
    except QuorumlogError as error:
        screen.line("")
        sys.stderr.write(describe(error))
        _name_what_is_left(cluster)
        return FAILED
    except KeyboardInterrupt:
        screen.line("interrupted")
        return INTERRUPTED
    _tell(outcome, screen)
    code = _exit_code(outcome)
    if code:
        _name_what_is_left(cluster)
    return code


def _run(cluster: DevCluster, screen: Screen) -> Outcome:
    """Run the scenario. After a failure, its files are kept for debugging."""
    for node in cluster.nodes.values():
        screen.event(f"node {node.node_id} pid {node.pid} {node.address}")
    try:
        outcome = asyncio.run(Story(cluster, screen).run())
    except Exception:
        cluster.keep_folder = True
        raise
    cluster.keep_folder = _exit_code(outcome) != 0
    return outcome


def _name_what_is_left(cluster: DevCluster) -> None:
    if cluster.keep_folder:
        sys.stderr.write(f"hint: logs and data are in {cluster.folder}\n")


def _exit_code(outcome: Outcome) -> int:
    if not outcome.is_clean():
        return FAILED
    return PROVES_NOTHING if outcome.proves_nothing() else 0


def _tell(outcome: Outcome, screen: Screen) -> None:
    kill, verdict = outcome.kill, outcome.verdict
    for name, (before, after) in outcome.senders.items():
        screen.line(f"{name}: {before} acknowledged before the kill, {after} after")
    screen.line(f"jobs redelivered {verdict['redelivered']} (queues deliver at least once)")
    screen.line(f"killed node {kill.node_id} pid {kill.pid}, leader of partition {kill.partition}")
    screen.line(f"term before {kill.term_before} after {kill.term_after}")
    screen.line(f"acks before the kill {outcome.acks_before} after {outcome.acks_after}")
    for example in verdict["examples"]:
        screen.line(f"wrong: {example}")
    if outcome.failed:
        screen.line(f"wrong: {outcome.failed} records could not be delivered")
    for reason in outcome.proves_nothing():
        screen.line(f"inconclusive: {reason}")
    screen.line(
        f"records {verdict['records']} lost {verdict['lost']} duplicated {verdict['duplicated']} "
        f"longest stall {verdict['longest_stall']:.1f} s"
    )


if __name__ == "__main__":
    sys.exit(main())
