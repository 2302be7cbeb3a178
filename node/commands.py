"""The server's subcommands of the `quorumlog` program. Each function adds its arguments to a parser and sets `run`."""

import argparse
import asyncio
import gc
import logging
import os
import signal
import sys
from dataclasses import replace

import uvloop

from quorumlog.common.paths import path_argument
from quorumlog.common.text import log_to_stderr, with_priority
from quorumlog.node.clock import SystemClock
from quorumlog.node.config.explain import chosen, commented_file, explanation
from quorumlog.node.config.fields import FIELDS
from quorumlog.node.config.memory_limit import memory_bytes_here
from quorumlog.node.config.oidc import check_oidc_files
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.config.sources import load_config, misspelt_in
from quorumlog.node.console.launcher import check_installed
from quorumlog.node.dev.bridges import ROCKETMQ_PORT
from quorumlog.node.dev.cluster import DevCluster
from quorumlog.node.dev.ports import DEV_LISTENERS
from quorumlog.node.errors import ConfigError, NodeError
from quorumlog.node.runtime.event_loop import EventLoop
from quorumlog.node.runtime.file_modes import private_files
from quorumlog.node.runtime.pidfile import pid_file
from quorumlog.node.runtime.systemd import Notifier

GC_THRESHOLD = 50_000
"""Allocations between collections of the youngest generation: batches come and go by reference counts, and a collection
every 700 objects would only walk over them."""


def node(parser: argparse.ArgumentParser) -> None:
    """One server process."""
    _add_settings(parser)
    # For `dev`, which stops all its nodes together: raise the feature level to the newest before serving.
    parser.add_argument("--newest-level", action="store_true", help=argparse.SUPPRESS)
    parser.set_defaults(run=run_node)


def config(parser: argparse.ArgumentParser) -> None:
    """Write, check and explain the settings of a node."""
    verbs = parser.add_subparsers(title="commands", metavar="COMMAND", required=True)
    verbs.add_parser("init", help="print a node.toml that documents every setting").set_defaults(run=run_config_init)
    check = verbs.add_parser("check", help="validate the settings, and print those that differ from the default")
    _add_settings(check)
    check.set_defaults(run=run_config_check)
    explain = verbs.add_parser(
        "explain", help="describe a setting: its default, unit, range, and when a change takes effect"
    )
    explain.add_argument("names", nargs="*", metavar="KEY", help="settings to describe (default: all)")
    explain.set_defaults(run=run_config_explain)


def _add_settings(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--config",
        type=path_argument,
        metavar="node.toml",
        help="the node's settings file; QUORUMLOG_* environment variables override it",
    )
    parser.add_argument("--insecure", action="store_true", help="allow listening on non-loopback addresses without TLS")
    parser.add_argument(
        "--migrate", action="store_true", help="accept data below feature level 14; stop all nodes first; no way back"
    )


def dev(parser: argparse.ArgumentParser) -> None:
    """A local cluster in the foreground, each node a process of its own."""
    parser.add_argument("--nodes", type=int, help="number of nodes (default 3, or the number already in DATA)")
    parser.add_argument(
        "--port",
        type=int,
        help="client port of the first node, 0 for free ports (default 7070, or the port saved in DATA)",
    )
    parser.add_argument(
        "--data", type=path_argument, help="data folder to keep (default: a temporary folder, deleted on exit)"
    )
    for listener in DEV_LISTENERS:
        parser.add_argument(
            listener.dev_flag,
            type=int,
            help=f"the first node's port for {listener.title}, 0 for free ports (default {listener.default_port}, or "
            "the port saved in DATA; free ports if that is taken or --port is given)",
        )
    parser.add_argument(
        "--rocketmq",
        action="store_true",
        help=f"also start a RocketMQ bridge for each node (from port {ROCKETMQ_PORT}; on free ports if one is taken "
        "or --port is given)",
    )
    parser.add_argument(
        "--archive",
        metavar="PLACE",
        help="the folder or s3://BUCKET/PREFIX from which the nodes serve archived records; it is saved in DATA",
    )
    parser.set_defaults(run=run_dev)


def run_node(arguments: argparse.Namespace) -> int:
    """Run a node until SIGTERM or SIGINT; returns the exit code, and ends the process with it where that is not 0."""
    if not __debug__:
        _complain("node", "python -O removes the checks that keep data safe; start it without -O")
        return 2
    try:
        config = _load(arguments, "node")
    except ConfigError as error:
        _complain("node", error)
        return 2
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until there is something to reload
    log_to_stderr("%(levelname)s %(name)s: %(message)s", config.log_level.upper())
    logging.getLogger("hpack").setLevel(logging.INFO)  # its debug lines show every header that a caller sends
    if not config.memory_bytes:
        found = memory_bytes_here(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
        config = replace(config, memory_bytes=found)
        logging.getLogger(__name__).info(
            "memory_bytes is not set: node %d limits itself to %d MiB", config.node_id, found >> 20
        )
    gc.set_threshold(GC_THRESHOLD, 20, 20)
    with private_files():
        return uvloop.run(_serve_or_end(config, newest_level=arguments.newest_level), loop_factory=EventLoop)


def _load(arguments: argparse.Namespace, verb: str) -> NodeConfig:
    """Raises ConfigError."""
    for warning in misspelt_in(os.environ):
        _complain(verb, warning, logging.WARNING)
    loaded = load_config(arguments.config, os.environ)
    if not arguments.insecure:
        loaded.check_private()
    check_installed(loaded)
    check_oidc_files(loaded)
    if loaded.archive:
        _checked_archive(loaded.archive)
    return replace(loaded, migrate=True) if arguments.migrate else loaded


def _checked_archive(place: str) -> str:
    from quorumlog.node.archive.launcher import checked_place  # loads protobuf, which `dev` loads later

    return checked_place(place)


async def _serve_or_end(config: NodeConfig, *, newest_level: bool) -> int:
    """Run a node. One that has failed ends its process from here: the loop and the interpreter would both wait for
    their threads, and one may hang for ever in a sync of a failing disk, or have died for lack of memory."""
    error: BaseException | None
    try:
        error = await _serve(config, newest_level=newest_level)
    except Exception as raised:  # noqa: BLE001 - whatever it is, the process has to end
        error = raised
    if error is None:
        return 0
    if isinstance(error, NodeError):
        _complain("node", error)
    else:
        logging.getLogger(__name__).critical(
            "node %d is exiting because of an internal error", config.node_id, exc_info=error
        )
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(1 if isinstance(error, NodeError) else 70)


async def _serve(config: NodeConfig, *, newest_level: bool) -> BaseException | None:
    """Run a node until it is told to stop or fails; returns why it has failed."""
    # Imported here, because `dev` needs none of it and has processes to start.
    from quorumlog.node.api.readiness import why_not_ready
    from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED
    from quorumlog.node.runtime.garbage import GarbageLimit
    from quorumlog.node.server import NodeServer
    from quorumlog.node.storage.startup.interrupt import Interrupted

    def on_signal() -> None:
        stopping.set()
        server.interrupt()
        systemd.stopping()

    systemd = Notifier(os.environ)
    systemd.starting()
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, on_signal)
    server = NodeServer(config, level_required=NEWEST if newest_level else OLDEST_SERVED)
    loop.add_signal_handler(signal.SIGHUP, server.reload)
    try:
        await server.start()
        # Write the file only once the data folder is locked, or it could replace that of a running node.
        with pid_file(config.data), systemd.running(lambda: why_not_ready(server)):
            gc.collect()
            gc.freeze()
            GarbageLimit(config.memory_bytes).watch()
            await server.serve_until(stopping)
    except Interrupted:
        logging.getLogger(__name__).warning(
            "node %d stopped while starting; if it was salvaging its database, the salvage restarts at the next start",
            config.node_id,
        )
    finally:
        await server.stop()
    return server.failed.result() if server.failed.done() else None


def run_config_init(_: argparse.Namespace) -> int:
    """Print a commented file."""
    print(commented_file(), end="")
    return 0


def run_config_check(arguments: argparse.Namespace) -> int:
    """Print the effective settings; returns 1 if a node would not start with them."""
    from quorumlog.node.config.loopback import loopback_findings  # loads protobuf, which `dev` loads later
    from quorumlog.node.net.resolver import Resolver
    from quorumlog.node.runtime.peer_names import resolve_own_names

    try:
        checked = _load(arguments, "config")
        _check_data_format(checked)
        resolver = Resolver()
        asyncio.run(resolve_own_names(checked, resolver))
        findings = list(loopback_findings(checked, resolver.addresses))
        if checked.tls is not None:
            from quorumlog.node.runtime.tls_reload import TlsReloader

            findings += TlsReloader(checked, SystemClock()).findings()
    except NodeError as error:
        _complain("config", error)
        return 1
    for finding in findings:
        _complain("config", f"warning: {finding.message}; {finding.fix}", logging.WARNING)
    print(*chosen(checked, os.environ), sep="\n")
    return 0


def _check_data_format(config: NodeConfig) -> None:
    """Raises MigrationNeeded. Every release's `quorumlog-host` runs `config check` before it stops a node."""
    from quorumlog.node.storage.datadir.files import DataFolder
    from quorumlog.node.storage.datadir.identity import IDENTITY_NAME
    from quorumlog.node.storage.datadir.old_format import MigrationNeeded, old_identity
    from quorumlog.raft import NodeId

    # The settings may be checked on another machine, or by a user who cannot read the data.
    if not config.migrate and os.access(config.data / IDENTITY_NAME, os.R_OK):
        files = DataFolder(config.data)
        if old_identity(files, NodeId(config.node_id), config.cluster_id_bytes) is not None:
            raise MigrationNeeded(files.describe())


def run_config_explain(arguments: argparse.Namespace) -> int:
    """Print what settings mean."""
    try:
        print(*map(explanation, arguments.names or FIELDS), sep="\n\n")
    except ConfigError as error:
        _complain("config", error)
        return 2
    return 0


def run_dev(arguments: argparse.Namespace) -> int:
    """Run a local cluster until it is interrupted; returns the exit code."""
    if arguments.nodes is not None and not 1 <= arguments.nodes <= 9:
        print(f"quorumlog dev: --nodes {arguments.nodes} is not between 1 and 9", file=sys.stderr)
        return 2
    ports = {one: getattr(arguments, f"{one.name}_port") for one in DEV_LISTENERS}
    flags = {"--port": arguments.port} | {one.dev_flag: port for one, port in ports.items()}
    for flag, port in flags.items():
        if port is not None and not 0 <= port <= 65_000:
            print(f"quorumlog dev: {flag} {port} is not between 0 and 65000", file=sys.stderr)
            return 2
    try:
        archive = None if arguments.archive is None else _checked_archive(arguments.archive)
        return DevCluster(
            arguments.nodes,
            arguments.port,
            arguments.data,
            _say,
            _advise,
            ports,
            rocketmq=arguments.rocketmq,
            archive=archive,
        ).run()
    except NodeError as error:
        _advise(str(error))
        return 1


def _complain(verb: str, message: object, level: int = logging.ERROR) -> None:
    print(with_priority(f"quorumlog {verb}: {message}", level), file=sys.stderr)


def _say(line: str) -> None:
    print(line, flush=True)


def _advise(line: str) -> None:
    print(f"quorumlog dev: {line}", file=sys.stderr, flush=True)
