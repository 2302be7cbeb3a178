"""Finds listen addresses that look public, but that no other machine can reach."""

from collections.abc import Iterator, Mapping, Sequence

from quorumlog.common.addresses import is_loopback
from quorumlog.common.findings import finding
from quorumlog.node.config.addresses import split_address
from quorumlog.node.config.fields import FIELDS
from quorumlog.node.config.settings import NodeConfig
from quorumlog.proto import client_pb2 as pb


def loopback_findings(config: NodeConfig, resolved: Mapping[str, Sequence[str]]) -> Iterator[pb.Finding]:
    """Warn of each host name in a listen address that resolves only to loopback.

    Debian and Ubuntu set up a machine's own name like that. `resolved` has the IP addresses of each host name.
    """
    settings_by_host: dict[str, list[str]] = {}
    for name in FIELDS:
        if name.endswith("_address") and (address := getattr(config, name)):
            host, _ = split_address(address, name)
            settings_by_host.setdefault(host, []).append(name)
    for host, names in settings_by_host.items():
        ips = resolved.get(host, ())
        is_only_loopback = ips and all(map(is_loopback, ips))
        is_local_on_purpose = "localhost" in host.lower().split(".")
        if is_only_loopback and not is_local_on_purpose:
            yield finding(
                pb.WARNING,
                "NAME_IS_LOOPBACK",
                config.node_id,
                f"{host} resolves to the loopback address {ips[0]} on its machine, so no other machine can reach "
                f"its {', '.join(names)}",
                f"give {host} the machine's own address in /etc/hosts, or listen on that address or on 0.0.0.0, and "
                f"keep {host} in the _advertised settings; then restart the node",
            )
