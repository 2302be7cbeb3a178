"""A host in a folder. The installer, pip and the nodes are real; child processes stand in for systemd."""

import importlib
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path
from unittest import mock

import quorumlog
from dev.docs.markdown import ROOT
from quorumlog.node.setup.host.machine import Machine, link, run, write
from quorumlog.node.setup.host.main import main
from quorumlog.node.setup.host.releases import Releases
from quorumlog.node.setup.host.software import PACKAGED_UNITS
from tests.harness.forking import ForkedProcess
from tests.harness.programs import InProcessProgram


def use_no_index(monkeypatch):
    """Keep pip off the network, and let it skip build isolation, compiling and the search for conflicts."""
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_NO_BUILD_ISOLATION", "0")  # pip reads these three inverted
    monkeypatch.setenv("PIP_NO_COMPILE", "0")
    monkeypatch.setenv("PIP_NO_WARN_CONFLICTS", "0")


def borrow_packages(folder):
    """Link all our packages but quorumlog into a folder, so that pip has only that to install."""
    folder.mkdir(exist_ok=True)
    for one in Path(sysconfig.get_path("purelib")).iterdir():
        if "quorumlog" not in one.name and one.suffix != ".pth":
            (folder / one.name).symlink_to(one)
    return folder


def create_environment(folder, borrowed):
    """Make a virtual environment that also sees the packages in `borrowed`; see `borrow_packages`."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    (next(folder.glob("lib/*/site-packages")) / "borrowed.pth").write_text(str(borrowed))


class FolderMachine(Machine):
    """A host whose file system begins at the folder `root`."""

    group = os.getgid()

    def __init__(self, root):
        super().__init__(root)
        (root / "run").mkdir(parents=True)
        self.processes = {}
        """By enabled service unit, its latest process, which may have ended."""
        self.timers = set()
        """The enabled timer units. They never fire."""

    def run_installer(self, program, *arguments):
        """Run a bundle or `quorumlog-host`, and return its exit code."""
        return main([str(program), *map(str, arguments)], self)

    def run_own_installer(self, *arguments):
        """Run the `quorumlog-host` that is installed here, which may be an older release's, on this machine."""
        with mock.patch.dict(sys.modules), mock.patch.object(sys, "path", [str(self.installer), *sys.path]):
            for name in list(sys.modules):
                if name.partition(".")[0] == "quorumlog" and name != Machine.__module__:
                    del sys.modules[name]
            installed = importlib.import_module(main.__module__)
            sys.modules[Releases.__module__].Releases.create_environment = Releases.create_environment
        assert installed.__file__.startswith(str(self.installer))
        return installed.main(["quorumlog-host", *map(str, arguments)], self)

    @property
    def pids(self):
        """By unit, the ids of the processes that run."""
        return {unit: process.pid for unit, process in self.processes.items() if process.poll() is None}

    def missing_prerequisites(self):
        return ()

    def add_user(self, name=""):
        pass

    def ids_of(self, name):
        return os.getuid(), os.getgid()

    def reload_units(self):
        pass

    def waits_for_clock(self):
        return True

    def restart_count(self, unit):
        return 0

    def restart_mirrors_and_archivers(self):
        pass

    def run_as_service(self, failure, *command, variables):
        return run(failure, *command, variables=variables)

    def is_enabled(self, unit):
        return unit in self.processes or unit in self.timers

    def is_running(self, unit):
        return unit in self.pids

    is_serving = is_running

    def disable(self, units):
        self.timers -= set(units)
        for unit in self.processes.keys() & units:
            self.stop([unit])
            del self.processes[unit]

    def start(self, units):
        """Run each service's ExecStart, with its absolute paths moved below `root`."""
        self.timers |= {unit for unit in units if unit.endswith(".timer")}
        for unit in set(units) - set(self.pids) - self.timers:
            name, at, instance = unit.removesuffix(".service").partition("@")
            text = (self.units / f"{name}{at}.service").read_text().replace("%i", instance)
            words = re.search("(?m)^ExecStart=(.*)", text)[1].split()
            command = [f"{self.root}{word}" if word.startswith("/") else word for word in words]
            with (self.root / f"{unit}.log").open("a") as log:
                self.processes[unit] = self.start_process(command, log)

    def start_process(self, command, log):
        return subprocess.Popen(command, stdout=log, stderr=log, env={})

    def stop(self, units):
        for unit in units:
            self.processes[unit].terminate()
            self.processes[unit].wait(60)

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.wait()


class InstalledMachine(FolderMachine):
    """A host that has a release already: the tests' own environment. It needs no pip, and its nodes are forked."""

    def __init__(self, root):
        super().__init__(root)
        release = self.releases / "checkout"
        site = release / "lib/python/site-packages"
        (site / f"quorumlog-{quorumlog.__version__}.dist-info").mkdir(parents=True)
        for units in release / "units", site / PACKAGED_UNITS:
            link(units, ROOT / "deploy/systemd")
        for name, options in ("python", ""), ("quorumlog", "-m quorumlog"):
            script = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {options} "$@"\n'
            write(release / "bin" / name, script.encode(), 0o755)
        Releases(self).use(release)

    def start_process(self, command, log):
        _program, _subcommand, *options = command
        return ForkedProcess("quorumlog.node", options, log, log)

    def run_as_service(self, failure, *command, variables):
        """Check a node's settings in the test's process. A refusal fails the test."""
        match command:
            case _python, "-I", "-m", "quorumlog", *arguments:
                with mock.patch.dict(os.environ, variables):
                    return InProcessProgram(addresses="").run(*arguments).stdout
        return super().run_as_service(failure, *command, variables=variables)
