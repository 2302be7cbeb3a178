"""`quorumlog setup`."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import sys
import tempfile
from collections.abc import Callable, Sequence
from datetime import timedelta
from importlib.metadata import distribution
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from quorumlog.node.config.addresses import address_problem
from quorumlog.node.errors import NodeError
from quorumlog.node.setup.folder import Folder
from quorumlog.node.setup.host import software
from quorumlog.node.setup.host.machine import SetupFailed, say
from quorumlog.node.setup.host.main import duration
from quorumlog.node.setup.plan import NODES_PER_HOST_MAX, Host, Plan
from quorumlog.node.tls.command import days_argument
from quorumlog.node.tls.issuing import check_host
from quorumlog.proto.paths import path_argument
from quorumlog.proto.text import TextInvalid

TIMEOUT_SECONDS: Final = 300.0


def setup(parser: argparse.ArgumentParser) -> None:
    """Set up a cluster on your own hosts, with TLS, logins and permissions.

    Run `create`, copy each bundle to its host and run it there as root, then run `finish`. The same steps add or
    replace a host, and renew the certificates.
    """
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    create = verbs.add_parser("create", help="write a bundle for each host, with new certificates")
    finish = verbs.add_parser("finish", help="initialize the cluster, add and remove nodes, and wait until it is ready")
    for verb in create, finish:
        verb.add_argument("folder", type=path_argument, metavar="FOLDER", help="the cluster's private folder")
    create.add_argument(
        "hosts",
        nargs="*",
        type=_host,
        metavar="HOST[,NAME...][@RACK]",
        help="a new host's address or DNS name, further names for its certificate, and its rack or zone",
    )
    about = "how many nodes each of these hosts runs (default 1)"
    create.add_argument("--nodes", type=_count, metavar="COUNT", help=about)
    about = "a host that `finish` drains and removes; repeatable"
    create.add_argument("--remove", type=_name, action="append", default=[], metavar="HOST", help=about)
    create.add_argument(
        "--from",
        dest="sources",
        type=path_argument,
        action="append",
        metavar="PATH",
        help="what new hosts install: a clone, a wheel, or a folder of wheels; repeatable. With the wheels of other "
        "packages, hosts need no index (default: what this command was installed from)",
    )
    about = "validity of the certificates in days (default 365)"
    create.add_argument("--days", type=days_argument, default=365, help=about)
    about = "how long to wait for the nodes, or for a drain (default 5m)"
    finish.add_argument("--timeout", type=duration, default=TIMEOUT_SECONDS, metavar="DURATION", help=about)
    create.set_defaults(run=_reporting(_create))
    finish.set_defaults(run=_reporting(_finish))


def _reporting(step: Callable[[Folder, Plan, argparse.Namespace], None]) -> Callable[[argparse.Namespace], int]:
    def run(arguments: argparse.Namespace) -> int:
        try:
            step(folder := Folder(arguments.folder), folder.load(), arguments)
        except (SetupFailed, NodeError, TextInvalid, OSError) as error:
            say(f"quorumlog setup: {error}", error=True)
            return 1
        return 0

    return run


def _create(folder: Folder, plan: Plan, arguments: argparse.Namespace) -> None:
    names = [host.name for host in arguments.hosts] + arguments.remove
    if twice := [name for name in names if names.count(name) > 1]:
        raise SetupFailed(f"{twice[0]} is named twice: for several nodes on a host, pass --nodes")
    if arguments.nodes and not arguments.hosts:
        raise SetupFailed("--nodes applies to the hosts that are named with it: name them")
    for host in arguments.hosts:
        plan.add(host, arguments.nodes)
    for name in arguments.remove:
        plan.remove(name)
    if not plan.staying:
        raise SetupFailed(f"the cluster needs hosts: {folder.command('create')} 10.0.0.1 10.0.0.2 10.0.0.3")
    files = _software(arguments.sources or [_installed_from()])
    folder.create(plan, files, timedelta(days=arguments.days))

    for host in plan.staying:
        say(f"{folder.bundle(host)}  for node{'s' * (len(host.nodes) > 1)} {', '.join(map(str, host.nodes))}")
    if len(plan.staying) < 3:
        say("warning: a cluster needs three hosts to survive the loss of one; separate hosts with spaces", error=True)
    say("\nNext, copy each bundle to its host, and run it there. It holds that host's keys.")
    first = next((host for host in plan.staying if host.nodes[-1] not in plan.joined), plan.staying[0])
    say(f"  sudo python3 {shlex.quote(folder.bundle(first).name)}\nThen, here:\n  {folder.command('finish')}")


def _finish(folder: Folder, plan: Plan, arguments: argparse.Namespace) -> None:
    from quorumlog.node.setup.finish import finish  # loads the client

    if not plan.staying:
        raise SetupFailed(f"{folder.path} has no cluster: first run `{folder.command('create')} HOST...`")
    finish(folder, plan, arguments.timeout)


def _software(sources: Sequence[Path]) -> dict[str, bytes]:
    software.check_sources(sources)
    with tempfile.TemporaryDirectory() as folder:
        software.gather(sources, Path(folder), Path(sys.executable))
        wheel = next(Path(folder).glob(software.OWN_WHEELS))
        others = "in the bundles" if software.has_dependencies(Path(folder)) else "from their package index"
        say(f"New hosts get quorumlog {software.release_name(wheel)}, and its dependencies {others}.")
        return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def _installed_from() -> Path:
    """The clone or wheel that pip has recorded."""
    url = urlsplit(json.loads(distribution("quorumlog").read_text("direct_url.json") or "{}").get("url", ""))
    if url.scheme != "file" or not (path := Path(unquote(url.path))).exists():
        raise SetupFailed("name what the hosts install, with --from: a clone of quorumlog, or a folder of its wheels")
    return path


def _host(text: str) -> Host:
    names, at, rack = text.strip().partition("@")
    if at and not re.fullmatch(r"[\w.-]{1,64}", rack):
        raise argparse.ArgumentTypeError(f"{text!r} has no rack after its @: write it as in 10.0.0.1@zone-a")
    if at and (rack.count(".") > 1 or names in ("root", "admin", "debian", "ubuntu")):
        raise argparse.ArgumentTypeError(f"{text!r} looks like USER@HOST: leave the user out; a rack follows the @")
    name, *aliases = map(_name, names.strip(",").split(","))
    return Host(name, aliases, rack)


def _name(text: str) -> str:
    name = text.strip().lower().removesuffix(".")
    try:
        check_host(name)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    try:
        return str(ip_address(name.strip("[]")))
    except ValueError:
        if problem := address_problem(f"{name}:1"):
            raise argparse.ArgumentTypeError(problem) from None
        return name


def _count(text: str) -> int:
    if not (text.isdecimal() and len(text) < 9 and 1 <= int(text) <= NODES_PER_HOST_MAX):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {NODES_PER_HOST_MAX}")
    return int(text)
