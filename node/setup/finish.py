"""`quorumlog setup finish`: makes the running nodes the cluster that the plan describes. Each step can be repeated."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from quorumlog.aio.client import Client
from quorumlog.descriptions import ClusterStatus
from quorumlog.diagnosis.examine import examine
from quorumlog.errors import QuorumlogError
from quorumlog.node.setup.folder import ADMIN, Folder
from quorumlog.node.setup.host.machine import SetupFailed, say
from quorumlog.node.setup.host.readiness import wait
from quorumlog.node.setup.plan import PORTS, Plan
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.text import read_password

CLIENT_ID: Final = "quorumlog-setup"
_T = TypeVar("_T")


def finish(folder: Folder, plan: Plan, seconds: float) -> None:
    """Initialize the cluster, add new nodes, remove those that leave, and wait until all are ready."""
    _Finishing(folder, plan, seconds).run()


class _Finishing:
    def __init__(self, folder: Folder, plan: Plan, seconds: float) -> None:
        self._folder = folder
        self._plan = plan
        self._wait = partial(wait, seconds=seconds)
        self._again = f"then run `{folder.command('finish')}` again"
        self._answers: dict[int, pb.StatusResponse] = {}
        self._bootstrap: list[str] = []

    def run(self) -> None:
        plan = self._plan
        folder = self._folder
        self._wait(self._absent, fix=f"run its bundle there, and check the firewall; {self._again}")
        self._initialize()
        status = self._status()
        members = {node.node_id for node in status.nodes}
        joining = [one for one in plan.addresses("peer") if one not in members and one not in plan.joined]
        for node_id in joining:
            self._add(node_id)
        plan.joined = sorted({*plan.joined, *members, *joining})
        folder.save(plan)
        self._wait(self._unready, fix=f"see `quorumlog doctor`; {self._again}")
        for host in [host for host in plan.hosts if host.leaving]:
            self._remove([node_id for node_id in host.nodes if node_id in members])
            plan.hosts.remove(host)
            folder.save(plan)
            say(f"{host.name} has left the cluster; if it still runs: systemctl disable --now {_units(host.nodes)}")
        self._report(added=bool(joining))

    def _call(self, call: Callable[[Client], Awaitable[_T]]) -> _T:
        async def calling() -> _T:
            client = Client(self._bootstrap, CLIENT_ID, tls=self._folder.admin_tls)
            try:
                return await call(client)
            finally:
                await client.close()

        return asyncio.run(calling())

    def _status(self) -> ClusterStatus:
        return self._call(lambda client: client.cluster.status())

    def _absent(self) -> str | None:
        """Name a node that should answer and does not. One that was removed by hand is not expected."""
        addresses = self._plan.addresses("client")
        leaving = [host.address("client", one) for host in self._plan.hosts if host.leaving for one in host.nodes]
        found = asyncio.run(examine([*addresses.values(), *leaving], self._folder.admin_tls))
        self._answers = {answer.node_id: answer for answer in found.answers.values()}
        self._bootstrap = [address for address, answer in found.answers.items() if answer.cluster_id]
        members = {node.node_id for answer in found.answers.values() for node in answer.nodes}
        for node_id, address in addresses.items():
            was_removed = members and node_id in self._plan.joined and node_id not in members
            if node_id not in self._answers and not was_removed:
                failure = found.failures.get(address)
                return f"node {node_id} at {address}: {failure.message if failure else 'another node answers there'}"
        return None

    def _initialize(self) -> None:
        plan = self._plan
        clusters = {answer.cluster_id.hex() for answer in self._answers.values()} - {""}
        if plan.cluster_id and clusters != {plan.cluster_id}:
            raise SetupFailed(
                f"the nodes do not have the data of cluster {plan.cluster_id}: mount their volumes, or see "
                "docs/recovery/recovery.md. For a new cluster, use a new folder"
            )
        if plan.cluster_id:
            return
        if not clusters:
            self._bootstrap = list(plan.addresses("client").values())
            self._call(lambda client: client.cluster.init(plan.addresses("peer")))
        password = read_password(self._folder.password)
        self._call(lambda client: client.cluster.moving())  # only a leader answers
        if not self._call(lambda client: client.acls.enabled()):
            self._call(lambda client: client.acls.enable(ADMIN))
        self._call(lambda client: client.users.create(ADMIN, password, if_not_exists=True))
        plan.cluster_id = self._status().cluster_id.hex()
        self._folder.save(plan)

    def _add(self, node_id: int) -> None:
        self._call(lambda client: client.cluster.add(self._plan.addresses("peer")[node_id]))
        say(f"node {node_id} has joined")

    def _unready(self) -> str | None:
        try:
            status = self._status()
        except QuorumlogError as error:
            if not error.retriable:
                raise
            return error.message
        for node in status.nodes:
            if node.node_id in self._plan.addresses("peer") and (node.state != "member" or node.catching_up):
                return f"node {node.node_id}: {node.error or ('catching up' if node.catching_up else node.state)}"
        return None if status.leader is not None else "the cluster has no leader"

    def _remove(self, nodes: list[int]) -> None:
        async def drain(client: Client) -> None:
            for node_id in nodes:
                await client.cluster.drain(node_id)

        async def remove(client: Client) -> None:
            for node_id in nodes:
                await client.cluster.remove(node_id)

        def moving() -> str | None:
            found = self._call(lambda client: client.cluster.moving())
            count = sum(not {*one.replicas, *one.leaving}.isdisjoint(nodes) for one in found)
            return f"{count} partitions still have to move" if count else None

        self._call(drain)
        self._wait(moving, fix=f"the moves continue, as `quorumlog cluster status` shows; {self._again}")
        self._call(remove)

    def _report(self, *, added: bool) -> None:
        plan = self._plan
        folder = self._folder
        members = [node.node_id for node in self._status().nodes]
        first = {listener: next(iter(plan.addresses(listener).values())) for listener in PORTS}
        say(f"cluster {plan.cluster_id} is ready, with the nodes {', '.join(map(str, members))}\n")
        say(f"Administer it:  . {shlex.quote(str(folder.environment.absolute()))} && quorumlog doctor")
        say(f"Console:        https://{first['console']} as {ADMIN}, with the password in {folder.password}")
        say(f"Add a program:  quorumlog cert {shlex.quote(str(folder.pki))} --client shop")
        say("                quorumlog acl add shop --role admin --any 'shop.*'")
        say(f"                Kafka is at {first['kafka']} and AMQP at {first['amqp']}, with that certificate")
        say(f"Add a device:   MQTT is at {first['mqtt']}; see docs/clients/mqtt.md")
        if added:
            say("Use new nodes:  quorumlog cluster reassign --balance")
        say(f"\nKeep a private copy of {folder.path}: you need it to add hosts and to renew certificates.")


def _units(nodes: list[int]) -> str:
    return " ".join(["quorumlog", *(f"quorumlog@{node_id}" for node_id in nodes[1:])])
