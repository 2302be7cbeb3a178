"""`quorumlog setup finish`: once the hosts have run their bundles, forms the cluster that the plan (plan.py) describes.

The *plan* lists the cluster's hosts and nodes; a *bundle* is the installer that `setup create` has written for a host.
Each step can be repeated, so an interrupted run is simply started again.
"""

import shlex
from contextlib import closing
from functools import partial

from quorumlog.aio.client import Client
from quorumlog.aio.credentials import Credentials
from quorumlog.common.acls import Acl
from quorumlog.common.files import exists
from quorumlog.common.text import TextInvalid, read_password
from quorumlog.descriptions import ClusterStatus
from quorumlog.errors import AuthenticationFailed, QuorumlogError
from quorumlog.node.setup.access import AdminAccess
from quorumlog.node.setup.folder import ADMIN, BACKUP_USER, Folder
from quorumlog.node.setup.host.machine import SetupFailed, say
from quorumlog.node.setup.host.readiness import wait
from quorumlog.node.setup.plan import PORTS, Host, Plan
from quorumlog.tools.diagnosis.examine import Examination


def finish(folder: Folder, plan: Plan, seconds: float) -> None:
    """Initialize the cluster, add new nodes, remove those that leave, and wait until all are ready."""
    with closing(AdminAccess(folder, plan)) as access:
        _Finishing(folder, plan, access, seconds).run()


class _Finishing:
    """One run of `setup finish`. Each `_why_*` method describes a problem, or returns None if there is none."""

    def __init__(self, folder: Folder, plan: Plan, access: AdminAccess, seconds: float) -> None:
        self._folder = folder
        self._plan = plan
        self._access = access
        self._call = access.call
        """Runs a coroutine with a client that is logged in as the administrator, and returns its result."""
        self._wait = partial(wait, seconds=seconds)
        """Polls a `_why_*` method until it returns None. After `seconds`, it fails with the advice `fix`."""
        self._rerun = f"then run `{folder.command('finish')}` again"
        self._is_plan_checked = False
        """Whether the plan was corrected by the answer of the cluster's leader."""
        self._lacks_admin = False
        """Whether the cluster is in use without an administrator. Permissions would lock its programs out."""

    def run(self) -> None:
        plan = self._plan
        folder = self._folder
        self._wait(self._why_node_is_absent, fix=f"run its bundle there, and check the firewall; {self._rerun}")
        self._initialize()
        self._wait(self._why_plan_is_unchecked, fix=f"see `quorumlog doctor`; {self._rerun}")
        joining = [node_id for node_id in plan.addresses("peer") if node_id not in plan.joined]
        for node_id in joining:
            self._add(node_id)
        self._wait(self._why_cluster_is_unready, fix=f"see `quorumlog doctor`; {self._rerun}")
        self._complete_init_by_hand()  # only now, because a node that is catching up may not know the users
        leaving = [host for host in plan.hosts if host.leaving]
        for host in leaving:
            self._remove([node_id for node_id in host.node_ids if node_id in plan.joined])
            plan.hosts.remove(host)
            folder.save(plan)
            say(f"{host.name} has left the cluster; if it still runs: systemctl disable --now {_units(host)}")
        if plan.backup:
            self._set_up_backup_user()
        if plan.passwords and (joining or leaving):
            say(
                "warning: with --passwords, hosts learn of each other only from their bundles. Run each host's latest "
                "bundle, or `quorumlog-host upgrade` waits for the wrong nodes",
                error=True,
            )
        self._report(added=bool(joining))

    def _status(self) -> ClusterStatus:
        return self._call(lambda client: client.cluster.status())

    def _examine(self) -> Examination:
        """Ask all nodes for their status.

        Until the leader has answered once, also correct the plan, so that it lists the members that the cluster has.
        """
        examination = self._access.examine(self._plan.all_addresses("client"))
        corrections = None if self._is_plan_checked else self._access.correct_plan(examination)
        if corrections is None:
            return examination
        if corrections.misnumbered:  # new hosts with a node id that is taken
            names = " ".join(shlex.quote(_as_argument(host)) for host in corrections.misnumbered)
            raise SetupFailed(
                f"this folder was out of date, and gave {names} a node id that the cluster has used already. Run "
                f"`{self._folder.command('create')} {names}`, and the new bundle there with --rejoin; {self._rerun}"
            )
        self._is_plan_checked = corrections.is_final  # false without a leader
        self._folder.save(self._plan)
        return examination

    def _why_plan_is_unchecked(self) -> str | None:
        if not self._is_plan_checked:
            self._examine()
        return None if self._is_plan_checked else "the cluster has no leader"

    def _why_node_is_absent(self) -> str | None:
        """Name a node that should answer at its address, and does not."""
        examination = self._examine()
        for node_id, address in self._plan.addresses("client").items():
            answer = examination.answers.get(address)
            failure = examination.failures.get(address)
            if answer is not None and answer.node_id != node_id:
                return f"node {node_id} at {address}: node {answer.node_id} answers there"
            # A node that has yet to join knows no users, so it refuses a password with NOT_FOUNDED. That is normal if
            # members have answered (`bootstrap` lists them). `_add` checks that node's id later.
            if failure is not None and not (failure.code == "NOT_FOUNDED" and self._access.bootstrap):
                return f"node {node_id} at {address}: {failure.message}"
            # A node that was reached at several addresses has its answer under only one, so look at all answers.
            if failure is None and all(other.node_id != node_id for other in examination.answers.values()):
                return f"node {node_id} at {address}: another node answers there"
        return None

    def _initialize(self) -> None:
        """Bootstrap the cluster, create its administrator and turn permissions on, unless all that is done."""
        plan = self._plan
        access = self._access
        # `access.bootstrap` lists the members that have answered. It is empty if no node belongs to a cluster.
        if not access.bootstrap and (plan.cluster_id or plan.joined):
            raise SetupFailed(
                "the nodes do not have the data of the cluster that they had joined: mount their "
                "volumes, or see docs/recovery/recovery.md. For a new cluster, use a new folder"
            )
        if plan.cluster_id:  # an earlier run has set it last, or `correct_plan` for a folder without a password
            return
        if not access.bootstrap:  # every node has answered, and none has a cluster
            self._folder.create_admin_password()
        password = self._folder.read_password()
        if not access.bootstrap:
            access.bootstrap = list(plan.addresses("client").values())
            self._call(lambda client: client.cluster.init(plan.addresses("peer")))
        self._call(lambda client: client.cluster.moving())  # waits for a leader, as only a leader answers this
        self._call(lambda client: client.users.create(ADMIN, password, if_not_exists=True))
        access.uses_first_password = False  # nodes accept that temporary password only until `admin` exists
        if not self._call(lambda client: client.acls.enabled()):
            self._call(lambda client: client.acls.enable(ADMIN))
        plan.cluster_id = self._status().cluster_id.hex()
        self._folder.save(plan)

    def _complete_init_by_hand(self) -> None:
        """Give an administrator and permissions to a cluster that `quorumlog cluster init` has formed, if unused.

        `_initialize` skips it if the folder has no password yet, because a rebuilt folder looks the same.
        """
        if exists(self._folder.password):
            return
        if ADMIN in self._call(lambda client: client.users.list()) or self._call(lambda client: client.acls.enabled()):
            return
        if self._call(lambda client: client.topics.list()):
            self._lacks_admin = True
            return
        self._plan.cluster_id = ""
        self._folder.save(self._plan)  # first, so that an interrupted run is taken up again
        self._folder.create_admin_password()
        self._initialize()

    def _add(self, node_id: int) -> None:
        address = self._plan.addresses("peer")[node_id]
        candidate = self._call(lambda client: client.cluster.add(address, validate_only=True))
        if candidate.node_id != node_id:
            raise SetupFailed(f"node {candidate.node_id} runs at {address}: run the bundle for node {node_id} there")
        self._call(lambda client: client.cluster.add(address))
        self._plan.joined = sorted({*self._plan.joined, node_id})
        self._folder.save(self._plan)
        say(f"node {node_id} has joined")

    def _set_up_backup_user(self) -> None:
        """Give the backup timer its rights, and the password that its bundle has."""
        self._call(lambda client: client.acls.add(Acl.for_role(BACKUP_USER, "admin", name="*")))
        if not self._plan.passwords:
            return
        password = self._folder.read_backup_password()
        if self._call(lambda client: client.users.create(BACKUP_USER, password, if_not_exists=True)):
            return
        # The user exists. Set its password only if a login fails: setting the same one would end a running backup.
        if not self._logs_in(BACKUP_USER, password):
            self._call(lambda client: client.users.set_password(BACKUP_USER, password))

    def _logs_in(self, user: str, password: str) -> bool:
        try:
            self._call(lambda client: client.acls.whoami(), Credentials(user, password))
        except AuthenticationFailed:
            return False
        return True

    def _why_password_is_unusable(self) -> str | None:
        """Try the administrator's password. A rebuilt folder lacks it, and an old copy may have a former one."""
        try:
            password = read_password(self._folder.password)
        except TextInvalid as error:
            return f"{self._folder.password} cannot be used: {error}"
        return None if self._logs_in(ADMIN, password) else f"the cluster refuses {self._folder.password}"

    def _why_cluster_is_unready(self) -> str | None:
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
        """Drain the nodes, wait until their replicas have moved, and remove them."""

        async def drain(client: Client) -> None:
            for node_id in nodes:
                await client.cluster.drain(node_id)

        async def remove(client: Client) -> None:
            for node_id in nodes:
                await client.cluster.remove(node_id)

        def why_not_drained() -> str | None:
            moves = self._call(lambda client: client.cluster.moving())
            # A move's `replicas` are the nodes that it is to have, and `leaving` those that it is moving off.
            count = sum(any(node_id in nodes for node_id in (*move.replicas, *move.leaving)) for move in moves)
            return f"{count} partitions still have to move" if count else None

        self._call(drain)
        self._wait(why_not_drained, fix=f"the moves continue, as `quorumlog cluster status` shows; {self._rerun}")
        self._call(remove)

    def _report(self, *, added: bool) -> None:
        """Print how to use the cluster. `added` says that nodes have joined in this run."""
        plan = self._plan
        folder = self._folder
        members = [node.node_id for node in self._status().nodes]
        first_node = {listener: next(iter(plan.addresses(listener).values())) for listener in PORTS}
        say(f"cluster {plan.cluster_id} is ready, with the nodes {', '.join(map(str, members))}\n")
        say(f"Administer it:  . {shlex.quote(str(folder.environment.absolute()))} && quorumlog doctor")
        password_problem = self._why_password_is_unusable()
        with_password = "" if password_problem else f", with the password in {folder.password}"
        say(f"Console:        https://{first_node['console']} as {ADMIN}{with_password}")
        if plan.schema_registry:
            say(f"Schemas:        {','.join(f'https://{one}' for one in plan.addresses('schema_registry').values())}")
        if plan.passwords:
            say("Add a program:  quorumlog user create shop")
            login = f"that user and {folder.authority / 'ca.crt'}"
        else:
            say(f"Add a program:  quorumlog cert {shlex.quote(str(folder.pki))} --client shop")
            login = "that certificate"
        say("                quorumlog acl add shop --role admin --any 'shop.*'")
        say(f"                Kafka is at {first_node['kafka']} and AMQP at {first_node['amqp']}, with {login}")
        say(f"Add a device:   MQTT is at {first_node['mqtt']}; see docs/clients/mqtt.md")
        say(f"Monitor it:     Prometheus' targets are in {folder.targets}")
        if plan.backup and plan.find(plan.backup_host):
            say(f"Try a backup:   systemctl start quorumlog-backup, on {plan.backup_host}")
        elif plan.backup:
            fix = f"run `{folder.command('create')}`, and the bundle that gets the timer"
            say(f"warning: the backup timer has left with {plan.backup_host}: {fix}", error=True)
        if added:
            say("Use new nodes:  quorumlog cluster reassign --balance")
        if self._lacks_admin:
            password_file = shlex.quote(str(folder.password))
            say(
                f"warning: there is no user {ADMIN}, and permissions stay off, because the cluster is in use. Write a "
                f"password into {password_file}, and run `quorumlog user create {ADMIN} --new-password-file "
                f"{password_file}`. Add your programs' ACLs, then run `quorumlog acl enable --admin {ADMIN}`",
                error=True,
            )
        elif password_problem:
            say(f"warning: {password_problem}; {folder.password_fix}", error=True)
        say(f"\nKeep a private copy of {folder.path}: you need it to add hosts and to renew certificates.")


def _as_argument(host: Host) -> str:
    """The host as it is written for `setup create`."""
    return ",".join(host.names) + (f"@{host.rack}" if host.rack else "")


def _units(host: Host) -> str:
    """The names of the host's systemd units. Only the node in its first slot has one without the node id."""
    return " ".join("quorumlog" if node_id == host.nodes[0] else f"quorumlog@{node_id}" for node_id in host.node_ids)
