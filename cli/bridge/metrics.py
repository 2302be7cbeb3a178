"""The option `--metrics` of the bridges."""

import argparse
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from quorumlog.aio.telemetry.switch import export_bridge
from quorumlog.cli.errors import CommandFailed, ExtraMissing, UsageError
from quorumlog.cli.output import note
from quorumlog.tools.bridges.counts import BridgeCounts


def add_metrics(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--metrics", metavar="HOST:PORT", help="serve /metrics for Prometheus, without TLS or login")


def listen_address(option: str, text: str) -> tuple[str, int]:
    """Return host and port. Raises UsageError."""
    match = re.fullmatch(r"([\w.-]+|\[[\w:.%]+\]):([0-9]{1,5})", text)
    if match is None or int(match[2]) > 65535:
        raise UsageError(f"{option} {text!r} is not HOST:PORT", "write it as 127.0.0.1:8081 or [::1]:8081")
    return match[1], int(match[2])


@contextmanager
def exported_counts(bridge: str, address: str | None) -> Iterator[BridgeCounts]:
    """Yield counters that are served at `address`, and sent to the collector that OTEL_* names."""
    with ExitStack() as stack:
        if address is not None:
            host, port = listen_address("--metrics", address)
            try:
                from quorumlog.aio.telemetry.otel_page import metrics_page

                port = stack.enter_context(metrics_page(host.strip("[]"), port))
            except ImportError:
                raise ExtraMissing("--metrics", "otel") from None
            except (OSError, UnicodeError) as error:
                hint = "choose a free port and an address of this machine with --metrics"
                raise CommandFailed(f"cannot listen on {address}: {error}", hint) from None
            note(f"metrics are at http://{host}:{port}/metrics")
        counts = BridgeCounts()
        export_bridge(bridge, counts.requests, counts.messages)
        yield counts
