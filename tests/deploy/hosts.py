"""Debian hosts with a real systemd, booted by systemd-nspawn in the caller's network namespace.

Their file system and the wheels that stand in for a package index are kept in .tools/hosts.
"""

import hashlib
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from quorumlog.chaos.cluster.processes import spawn
from tests.compat.release import PREVIOUS, RELEASES
from tests.deploy.engine import skipped_if_refused
from tests.deploy.guides import guide, install_python
from tests.deploy.tools import FOLDER, ROOT, run, tool
from tests.harness.waiting import until

CACHE = FOLDER / "hosts"
PACKAGES = "systemd,systemd-sysv,dbus,python3,python3-venv,passwd,sudo,git"
MASKED = "systemd-sysctl systemd-binfmt systemd-modules-load systemd-random-seed console-getty"
"""Units that would change the kernel, which is shared, or need a console."""
VARIABLES = "HOME=/root", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
"""The whole environment of a command on a host."""
BOOT_SECONDS = 180
PREVIOUS_COMMIT = RELEASES[PREVIOUS].commit
TESTED = "node/setup/tested-versions.txt"


class Files(NamedTuple):
    """What all hosts share: the folders of `base` and `wheels`."""

    base: Path
    wheels: Path


def base():
    """The root folder of a fresh host: Debian 12, whose `python3` is 3.11, with Python 3.14 beside it."""
    if not (folder := _cached("base", PACKAGES, guide("hosts.md", "Install Python"))).exists():
        shutil.rmtree(partial := CACHE / "partial", ignore_errors=True)
        partial.mkdir(parents=True)
        options = "--mode=root", "--variant=minbase", f"--include={PACKAGES}"
        with skipped_if_refused("make a Debian file system"):
            run("unshare", "--mount", tool("mmdebstrap"), *options, "bookworm", partial)
        install_python(partial)
        (partial / "etc/resolv.conf").write_text("")
        (partial / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /mnt\n")
        for unit in MASKED.split():
            (partial / f"etc/systemd/system/{unit}.service").symlink_to("/dev/null")
        partial.rename(folder)
    return folder


def wheels():
    """What a host would get from its index: the tested versions of this release, and of the previous one."""
    tested = (ROOT / TESTED).read_text()
    previous = run("git", "show", f"{PREVIOUS_COMMIT}:{TESTED}", cwd=ROOT)
    if not (folder := _cached("wheels", tested, previous)).exists():
        partial = folder.with_suffix(".partial")
        for versions in tested, previous:
            run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", partial, *versions.split())
        partial.rename(folder)
    return folder


def _cached(name, *inputs):
    """The folder in the cache for what is made from these inputs."""
    return CACHE / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"


def on_each(hosts, action):
    """Call `action` for all hosts at the same time."""
    with ThreadPoolExecutor() as pool:
        return list(pool.map(action, hosts))


class Host:
    """One host. `process` runs hosts.sh, which writes to the file `log`."""

    def __init__(self, number, process, log):
        self.number, self.name, self.address = number, f"host{number}", f"10.0.0.{number}"
        self._process, self._log = process, log

    def _systemd_pid(self):
        """The process id of its systemd, below unshare, hosts.sh and systemd-nspawn. None while it has none."""
        pids = [str(self._process.pid)]
        for name in "bash", "systemd-nspawn", "systemd":
            command = "pgrep", "--exact", f"--parent={pids[0]}", name
            if not (pids := subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()):
                return None
        return pids[0]

    def run(self, script, code=0):
        """Run commands as root, expect the exit code `code`, and return what they print."""
        enter = "nsenter", f"--target={self._systemd_pid()}", "--all", "--root", "--wd", "env", "-i", *VARIABLES
        return run(*enter, "bash", "-ec", f"cd\n{script}", code=code, stdin=subprocess.DEVNULL)

    def wait_until_booted(self):
        def booted():
            with skipped_if_refused("boot a host"):
                assert self._process.poll() is None, self._log.read_text()
            with suppress(AssertionError):
                return self._systemd_pid() and self.run("systemctl is-active basic.target")

        until(booted, f"{self.name} boots", pause=1, seconds=BOOT_SECONDS)

    def reboot(self):
        before = self._systemd_pid()
        self.run("systemctl start --no-block reboot.target")
        until(lambda: self._systemd_pid() != before, f"{self.name} shuts down", pause=1, seconds=BOOT_SECONDS)
        self.wait_until_booted()


@contextmanager
def booted_hosts(count, files, folder):
    """Hosts 10.0.0.1 and up. They see `folder`/shared as /srv. All their processes end with them."""
    (shared := folder / "shared").mkdir()
    run("ip", "link", "add", "br0", "up", "type", "bridge")
    run("ip", "address", "add", "10.0.0.254/24", "dev", "br0")
    with ExitStack() as stack:
        hosts = [stack.enter_context(_host(n, folder / f"host{n}", (*files, shared))) for n in range(1, count + 1)]
        on_each(hosts, Host.wait_until_booted)
        yield hosts


@contextmanager
def _host(number, folder, files):
    """Start hosts.sh in a control group of its own. `files` are its arguments BASE, WHEELS and SHARED."""
    folder.mkdir()
    mounted = Path(run("findmnt", "--types=cgroup2", "--first-only", "--noheadings", "--output=TARGET").strip())
    own_group = Path("/proc/self/cgroup").read_text().partition("0::/")[2].strip()
    group = mounted / own_group / f"quorumlog-host-{hashlib.sha256(bytes(folder)).hexdigest()[:8]}"
    with skipped_if_refused("make a control group"):
        run("mkdir", group)
    unshare = tool("unshare"), "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"
    arguments = map(str, (Path(__file__).with_suffix(".sh"), number, folder, group, *files))
    process = spawn([*unshare, "bash", *arguments], folder / "log")
    try:
        yield Host(number, process, folder / "log")
    finally:
        process.kill()
        process.wait()
        until(lambda: "populated 0" in (group / "cgroup.events").read_text(), seconds=BOOT_SECONDS)
        for one in sorted(group.glob("**/"), reverse=True):  # children first
            one.rmdir()
