"""A kernel network for a run: each node has its own namespace and address, joined by a bridge.

A blocked link drops packets silently, so retransmissions and timeouts are the kernel's own. There is no proxy, so
traffic cannot be delayed and connections cannot be reset.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterable
from typing import Any, Final, Self, override

from quorumlog.errors import InvalidRequest
from quorumlog.testing.proxy import Way

TOOLS: Final = {"ip": "iproute2", "nft": "nftables"}
"""The required programs, and their packages."""
NETWORKS_MAX: Final = 250
"""Runs at a time; each has a network 10.203.N.0/24."""
HOST: Final = 254
"""The last octet of the host's address in each network. Clients connect from it."""
TABLE: Final = "table inet quorumlog { chain input { type filter hook input priority 0; }; }"
CHAIN: Final = "inet quorumlog input"


def missing() -> str | None:
    """Return why this machine cannot create namespaces, or None if it can."""
    if os.geteuid() != 0:
        return "making network namespaces needs root"
    lacking = [package for tool, package in TOOLS.items() if shutil.which(tool) is None]
    return f"network namespaces need {' and '.join(lacking)}, which this machine does not have" if lacking else None


class Namespaces:
    """The network of one run; a context manager.

    Args:
        count: how many nodes there are.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._network = 0
        self._ways: dict[tuple[int, int], Way] = {}

    def __enter__(self) -> Self:
        """Create the bridge and the namespaces.

        Raises:
            InvalidRequest: this machine does not let one be made.
        """
        reason = missing()
        if reason is not None:
            raise InvalidRequest(reason, hint="install it, or run with --network proxy, which needs nothing")
        self._network = _claim_network()
        try:
            _run("ip", "link", "set", self._bridge, "up")
            _run("ip", "address", "add", f"{self._address(HOST)}/24", "dev", self._bridge)
            for number in range(1, self._count + 1):
                self._add(number)
        except BaseException:
            self._delete()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._delete()

    @property
    def _bridge(self) -> str:
        return f"quorumlog{self._network}"

    def _name(self, number: int) -> str:
        return f"{self._bridge}-{number}"

    def _address(self, number: int) -> str:
        return f"10.203.{self._network}.{number}"

    def _add(self, number: int) -> None:
        name = self._name(number)
        cable = f"ql{self._network}-{number}"
        _run("ip", "netns", "add", name)
        _run("ip", "link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", name)
        _run("ip", "link", "set", cable, "master", self._bridge, "up")
        _run("ip", "-n", name, "address", "add", f"{self._address(number)}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run("ip", "-n", name, "link", "set", device, "up")
        _run(*self.within(number), "nft", "-f", "-", told=TABLE)

    def _delete(self) -> None:
        """Delete the namespaces, which removes their links, and the bridge."""
        for number in range(1, self._count + 1):
            subprocess.run(["ip", "netns", "delete", self._name(number)], stderr=subprocess.DEVNULL, check=False)
        _run("ip", "link", "delete", self._bridge)

    def address(self, number: int, port: int) -> str:
        """Where a node can be reached, by the other nodes and from outside."""
        return f"{self._address(number)}:{port}"

    def within(self, number: int) -> tuple[str, ...]:
        """The command prefix that runs a program in a node's namespace."""
        return ("ip", "netns", "exec", self._name(number))

    # ------------------------------------------------------------------------------------------------- what faults use

    def way(self, source: int, target: int) -> Way:
        """The direction from one node to another."""
        way = self._ways.get((source, target))
        if way is None:
            way = _Cable(self, source, target)
            self._ways[source, target] = way
        return way

    def reset(self, _: Iterable[tuple[int, int]]) -> int:
        """Do nothing: the kernel retransmits dropped packets by itself."""
        return 0

    def cut(self, source: int, target: int) -> None:
        """Drop packets from `source` to `target`."""
        self._filter(target, f"add rule {CHAIN} ip saddr {self._address(source)} counter drop")

    def dropped(self, source: int, target: int) -> int:
        """How many packets were dropped since it was cut."""
        return sum(int(part["counter"]["packets"]) for part in self._rule(source, target)["expr"] if "counter" in part)

    def heal(self, source: int, target: int) -> None:
        """Drop nothing any more."""
        self._filter(target, f"delete rule {CHAIN} handle {self._rule(source, target)['handle']}")

    def _rule(self, source: int, target: int) -> dict[str, Any]:
        listed = _run(*self.within(target), "nft", "--json", "list", "chain", *CHAIN.split())
        rules = [one["rule"] for one in json.loads(listed)["nftables"] if "rule" in one]
        found: dict[str, Any] = next(one for one in rules if _source_of(one) == self._address(source))
        return found

    def _filter(self, number: int, command: str) -> None:
        _run(*self.within(number), "nft", "-f", "-", told=command)


class _Cable(Way):
    """One direction between two nodes. Its chunks are packets that were dropped."""

    def __init__(self, network: Namespaces, source: int, target: int) -> None:
        super().__init__()
        self._network = network
        self._ends = source, target

    @override
    def hold(self) -> None:
        """Cut it; each hold is released once."""
        if not self.held:
            self._network.cut(*self._ends)
        super().hold()

    @override
    def look(self) -> None:
        """Ask the kernel how many were dropped."""
        if self.held:
            self.chunks_waiting = self._network.dropped(*self._ends)

    @override
    def release(self) -> None:
        """Take a hold back; with the last one packets pass again."""
        self.look()
        super().release()
        if not self.held:
            self._network.heal(*self._ends)
            self.chunks_held += self.chunks_waiting
            self.chunks_waiting = 0


def _claim_network() -> int:
    """Make the bridge of a network that no other run has, and return its number."""
    for number in range(1, NETWORKS_MAX + 1):
        made = subprocess.run(
            ["ip", "link", "add", f"quorumlog{number}", "type", "bridge"], capture_output=True, text=True, check=False
        )
        if made.returncode == 0:
            return number
        if "exists" not in made.stderr:
            raise InvalidRequest(
                f"this machine does not let a bridge be made: {made.stderr.strip()}", hint="run with --network proxy"
            )
    raise InvalidRequest(f"{NETWORKS_MAX} runs have a network already", hint="delete those that are left: ip link")


def _source_of(rule: dict[str, Any]) -> object:
    return next((part["match"]["right"] for part in rule["expr"] if "match" in part), None)


def _run(*command: str, told: str | None = None) -> str:
    done = subprocess.run(command, input=told, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise InvalidRequest(f"{' '.join(command)} failed: {done.stderr.strip()}", hint="run with --network proxy")
    return done.stdout
