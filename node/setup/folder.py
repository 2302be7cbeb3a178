"""The operator's folder of a cluster: its plan, certificates, administrator and bundles."""

from __future__ import annotations

import json
import secrets
import shlex
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path
from typing import Final

from quorumlog.node.clock import SystemClock, wall_time
from quorumlog.node.setup.host.machine import SetupFailed, write
from quorumlog.node.setup.host.program import MANIFEST, SOFTWARE, program
from quorumlog.node.setup.plan import Host, Plan
from quorumlog.node.tls.command import AUTHORITY_FOLDER
from quorumlog.node.tls.issuing import AUTHORITY_KEY_NAME, Authority, check_host
from quorumlog.proto.text import TextInvalid, read_text
from quorumlog.proto.tls import AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME

ADMIN: Final = "admin"
_OTHER_LOGINS: Final = "QUORUMLOG_USER QUORUMLOG_PASSWORD QUORUMLOG_PASSWORD_FILE QUORUMLOG_CLIENT_TOKEN_FILE"


class Folder:
    """Only its owner may read it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.pki = path / "pki"
        self.admin_tls = self.pki / f"client-{ADMIN}"
        self.password = path / "admin-password"
        self.environment = path / "admin.env"
        self._plan = path / "cluster.json"

    def command(self, verb: str) -> str:
        return f"quorumlog setup {verb} {shlex.quote(str(self.path))}"

    def bundle(self, host: Host) -> Path:
        return self.path / f"{host.name.replace(':', '_')}.pyz"  # scp takes a colon for the end of a host

    def load(self) -> Plan:
        """Return the plan; an empty one for a new folder."""
        if not self._plan.exists():
            if self.path.exists() and {one.name for one in self.path.iterdir()} - {self.pki.name}:
                raise SetupFailed(f"{self.path} has other files, and no {self._plan.name}: name a new folder")
            return Plan()
        try:
            plan = Plan.decode(read_text(self._plan))
        except (TextInvalid, ValueError, TypeError, KeyError) as error:
            raise SetupFailed(f"{self._plan} is damaged ({error}): restore it from your copy") from error
        if plan.bundle_number and not (key := self.pki / AUTHORITY_FOLDER / AUTHORITY_KEY_NAME).exists():
            raise SetupFailed(f"{key} is missing, and the nodes trust no other authority: restore it from your copy")
        return plan

    def save(self, plan: Plan) -> None:
        """Write the plan, and the administrator's variables, which name its nodes."""
        write(self._plan, plan.encode(), 0o600)
        variables = {
            "QUORUMLOG_BOOTSTRAP": ",".join(plan.addresses("client").values()),
            "QUORUMLOG_CLIENT_TLS": str(self.admin_tls.absolute()),
        }
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in variables.items())
        text = f"# Source this file, and `quorumlog` acts as the cluster's administrator.\nunset {_OTHER_LOGINS}\n"
        write(self.environment, (text + exports).encode(errors="surrogateescape"), 0o600)

    def create(self, plan: Plan, software: Mapping[str, bytes], lifetime: timedelta) -> None:
        """Issue all certificates anew, and write the bundles."""
        self.path.mkdir(parents=True, exist_ok=True)
        self.path.chmod(0o700)
        authority = Authority(self.pki / AUTHORITY_FOLDER, wall_time(SystemClock()))
        authority.issue_to_client(self.admin_tls, ADMIN, lifetime)
        plan.bundle_number += 1
        self.save(plan)
        write(self.path / ".gitignore", b"*\n", 0o600)
        if not (self.password.exists() or plan.cluster_id):
            write(self.password, f"{secrets.token_urlsafe(18)}\n".encode(), 0o600)
        for host in plan.hosts:
            self.bundle(host).unlink(missing_ok=True)
        for host in plan.staying:
            nodes = [self._node(plan, host, node_id, authority, lifetime) for node_id in host.nodes]
            manifest = {"host": host.name, "number": plan.bundle_number, "nodes": nodes, "next": self.command("finish")}
            files = {f"{SOFTWARE}/{name}": content for name, content in software.items()}
            write(self.bundle(host), program(files | {MANIFEST: json.dumps(manifest).encode()}), 0o600)

    def _node(self, plan: Plan, host: Host, node_id: int, authority: Authority, lifetime: timedelta) -> object:
        tls = self.pki / f"node-{node_id}"
        authority.issue_to_node(tls, node_id, [check_host(name) for name in (host.name, *host.aliases)], lifetime)
        files = {name: (tls / name).read_text() for name in (AUTHORITIES_NAME, KEY_NAME, CERTIFICATE_NAME)}
        return {"settings": plan.settings(host, node_id), "tls": files}
