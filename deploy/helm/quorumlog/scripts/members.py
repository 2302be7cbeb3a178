"""`members.py join|leave REPLICAS HOST`: make nodes 1 to REPLICAS the members. HOST has {} for a node's id.

Either may be broken off and run again.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable

ADD_ATTEMPTS = 30
RETRY_SECONDS = 2


def cluster(*arguments: object) -> bool:
    """Run `quorumlog cluster`, which says for itself what it does and why it fails; return whether it succeeded."""
    return subprocess.run(["quorumlog", "cluster", *map(str, arguments)], check=False).returncode == 0


def members() -> set[int]:
    """Return their ids; none where no cluster answers."""
    status = subprocess.run(["quorumlog", "cluster", "status", "--output", "json"], stdout=subprocess.PIPE, check=False)
    return set() if status.returncode else {node["node_id"] for node in json.loads(status.stdout)["nodes"]}


def join(replicas: int, host: Callable[[int], str]) -> None:
    """Found the cluster, or add what it lacks. It is founded only where all nodes wait, so never beside another."""
    if cluster("init", "--expect", replicas, "--timeout", 300):
        return
    if not (present := members()):
        sys.exit("no cluster was founded, and none answers: see why pods do not run, with kubectl describe and logs")
    for node in sorted(set(range(1, replicas + 1)) - present):
        for _ in range(ADD_ATTEMPTS):  # its pod is as new as this one
            if cluster("add", f"{host(node)}:7170"):
                break
            time.sleep(RETRY_SECONDS)
        else:
            sys.exit(f"node {node} was not added; if it was removed earlier, delete its old volume claim and its pod")


def enable_permissions() -> None:
    """Make `admin` the administrator: the user if this pod has its password, otherwise the certificate."""
    how = [] if "QUORUMLOG_USER" in os.environ else ["--certificate"]
    if subprocess.run(["quorumlog", "acl", "enable", "--admin", "admin", *how], check=False).returncode:
        sys.exit("permissions were not turned on")


def leave(replicas: int, host: Callable[[int], str]) -> None:
    """Drain and remove the nodes whose pods are about to go."""
    present = members()
    # An upgrade that takes no pod away must get through: it may be what mends the cluster.
    if not present and has_address(host(replicas + 1)):
        sys.exit(f"no cluster answers, so node {replicas + 1} cannot be drained: keep `replicas` until it does")
    leaving = sorted((node for node in present if node > replicas), reverse=True)
    # All are marked before any is waited for, or replicas would move to the next one that leaves.
    for done, node in enumerate(leaving):
        if not cluster("drain", node, "--no-wait"):
            for marked in leaving[:done]:
                cluster("drain", marked, "--end")
            sys.exit(f"node {node} cannot be drained, so none is removed: keep `replicas` at {node} or more")
    for verb in ("drain", "remove"):
        for node in leaving:
            if not cluster(verb, node):
                sys.exit(f"node {node} has not left yet: see `quorumlog doctor`, and upgrade again")


def has_address(host: str) -> bool:
    """Return whether the release has that node's service; in doubt, that it has."""
    try:
        socket.getaddrinfo(host, None)
    except socket.gaierror as error:
        return error.errno not in (socket.EAI_NONAME, socket.EAI_NODATA)
    return True


if __name__ == "__main__":
    {"join": join, "leave": leave}[sys.argv[1]](int(sys.argv[2]), sys.argv[3].format)
    if sys.argv[1] == "join" and "ENABLE_PERMISSIONS" in os.environ:
        enable_permissions()
