"""Runs a command as an engine would run it in the image, where there is no engine.

It has an address and names of its own, the image's user and variables, a root that it cannot write to, and its volumes
at their paths. In place of the base image it has this machine's /usr and Python.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from quorumlog.chaos.cluster.processes import spawn
from tests.deploy import image
from tests.deploy.tools import ROOT, run, tool
from tests.harness.collector import get
from tests.harness.waiting import until

OUTSIDE = "10.78.0.254"
"""Where containers reach the check itself."""
PATIENCE_SECONDS = 120


class Mount(NamedTuple):
    source: Path
    target: str
    read_only: bool = True


class Host(NamedTuple):
    """A network namespace, by the process that holds it."""

    address: str
    pid: int

    def status(self, port: int, path: str) -> int | None:
        """Of a page; None while nothing listens."""
        try:
            return get(f"{self.address}:{port}", path)[0]
        except ConnectionError:
            return None

    def until(self, port: int, path: str, status: int = 200) -> None:
        until(lambda: self.status(port, path) == status, f"{self.address}{path} is {status}", seconds=PATIENCE_SECONDS)


class Container(NamedTuple):
    process: subprocess.Popen[bytes]
    log: Path

    def result(self, code: int = 0) -> str:
        """All that it has said, once it has ended with that code."""
        assert self.process.wait(PATIENCE_SECONDS) == code, self.log.read_text()
        return self.log.read_text()

    def until_said(self, words: str) -> None:
        until(lambda: words in self.log.read_text(), f"{self.log.name} has {words!r}", seconds=PATIENCE_SECONDS)

    def stop(self) -> None:
        """SIGTERM to its process 1 has to end it well."""
        os.kill(int(run("pgrep", "--parent", self.process.pid)), signal.SIGTERM)
        self.result()


class Containers:
    """All of one check, on one bridge."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._started: list[Container] = []
        self._etc = self.volume("etc")
        (self._etc / "nsswitch.conf").write_text("hosts: files\n")
        (self._etc / "host.conf").write_text("multi on\n")
        self.name("127.0.0.1", "localhost")
        run("ip", "-batch", "-", input=f"link add br0 up type bridge\naddress add {OUTSIDE}/24 dev br0\n")

    def close(self) -> None:
        for process, log in reversed(self._started):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            print(f"--- {log.name}\n{log.read_text()[-2000:]}")  # pytest shows it where the check has failed

    def volume(self, name: str, owner: int = 0) -> Path:
        """A folder, which is made when it is first named."""
        if not (path := self._folder / name).exists():
            path.mkdir()
            os.chown(path, owner, owner)
        return path

    def name(self, address: str, *names: str) -> None:
        with (self._etc / "hosts").open("a") as hosts:
            hosts.writelines(f"{address} {name}\n" for name in names)

    def host(self, *names: str) -> Host:
        holder = self.beside("unshare", "--net", "sh", "-c", "echo made; exec sleep infinity")
        holder.until_said("made")
        host = Host(f"10.78.0.{len(self._started)}", holder.process.pid)
        run("ip", *f"link add v{host.pid} up master br0 type veth peer name eth0 netns {host.pid}".split())
        inside = f"link set lo up\nlink set eth0 up\naddress add {host.address}/24 dev eth0\n"
        run("nsenter", "--net", "--target", host.pid, "ip", "-batch", "-", input=inside)
        self.name(host.address, *names)
        return host

    def beside(self, name: str, *arguments: object, environment: Mapping[str, str] | None = None) -> Container:
        """Start a program of this machine, outside any container."""
        log = self._folder / f"{len(self._started)}.log"
        self._started.append(Container(spawn([tool(name), *map(str, arguments)], log, environment), log))
        return self._started[-1]

    def start(
        self,
        host: Host,
        command: Sequence[str],
        environment: Mapping[str, str],
        mounts: Sequence[Mount] = (),
        user: int = image.USER,
    ) -> Container:
        # Not the top of the repository itself, which may be closed to other users.
        shared = "/usr", "/bin", "/lib", "/lib64", sys.base_prefix, *map(str, ROOT.iterdir())
        base = [Mount(Path(path), path) for path in shared if Path(path).exists()]
        base += [Mount(file, f"/etc/{file.name}") for file in self._etc.iterdir()]
        wrap = [tool("bwrap"), "--unshare-pid", "--as-pid-1", "--proc", "/proc", "--dev", "/dev", "--chdir", "/"]
        for source, target, read_only in (*base, Mount(Path(sys.prefix), image.PREFIX), *mounts):
            wrap += ["--dir", str(Path(target).parent), "--ro-bind" if read_only else "--bind", str(source), target]
        wrap += ["--remount-ro", "/", "--die-with-parent"]
        drop = tool("setpriv"), f"--reuid={user}", f"--regid={user}", "--clear-groups", "--pdeathsig=KILL"
        return self.beside("nsenter", "--net", "--target", host.pid, *wrap, *drop, *command, environment=environment)
