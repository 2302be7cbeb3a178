"""Reports a node that lets everyone in, or no administrator."""

import logging
from collections.abc import Iterator

from quorumlog.common.findings import finding
from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.broker.broker import Broker
from quorumlog.node.config.settings import NodeConfig
from quorumlog.proto import client_pb2 as pb

log = logging.getLogger(__name__)


def is_exposed(broker: Broker) -> bool:
    """Whether the node has TLS, and so is probably on a network, but serves callers without any login."""
    config = broker.config
    catalogue = broker.catalogue
    closed = config.tls_client_certificates or config.requires_login or catalogue.security.enabled
    return config.tls is not None and bool(catalogue.cluster_id) and not closed


def _lacks_administrator(config: NodeConfig, access: Authorizer) -> bool:
    """Tokens do not count: the identity provider may be down."""
    if not access.needs_login or config.takes_client_certificates or config.recovery_password_file:
        return False
    if config.admin_password_file and access.awaits_first_admin:
        return False
    state = access.state
    users = (name for name, user in state.users.items() if user.credentials)
    return not any(not state.enabled or state.policy.is_administrator(name) for name in users)


def login_findings(config: NodeConfig, access: Authorizer, broker: Broker | None) -> Iterator[pb.Finding]:
    """`broker` is None on an uninitialized node."""
    if broker is not None and is_exposed(broker):
        yield finding(
            pb.WARNING,
            "NO_LOGIN_REQUIRED",
            config.node_id,
            "it has TLS, but serves clients without any login: anyone who reaches it can read and delete all data",
            "run quorumlog acl enable --admin admin, and set login_required = true on every node",
        )
    if broker is not None and not access.enabled and access.state.policy.rabbitmq.by_vhost:
        yield finding(
            pb.WARNING,
            "PERMISSIONS_NOT_ENFORCED",
            "permissions",
            "they are off, so every client can use every virtual host, whatever the users' patterns say",
            "run quorumlog acl enable --admin admin",
        )
    if (broker is None or broker.catalogue.cluster_id) and _lacks_administrator(config, access):
        setting = "admin_password_file" if access.awaits_first_admin else "recovery_password_file"
        yield finding(
            pb.WARNING,
            "NO_ADMINISTRATOR",
            config.node_id,
            "no administrator can log in: this node requires a login, takes no client certificates, and knows no "
            "administrator's password",
            ("unless it joins an existing cluster, " if broker is None else "")
            + f"set {setting}, restart it, and run quorumlog acl enable --admin admin",
        )


def warn_of_logins(config: NodeConfig, access: Authorizer, broker: Broker | None) -> None:
    """Log the findings at startup, because whoever is locked out cannot run `doctor`."""

    def warn(_: bool = True) -> None:
        for one in login_findings(config, access, broker):
            log.warning("%s: %s; %s", one.subject, one.message, one.fix)

    if broker is None:
        warn()
    elif config.requires_login or config.tls is not None:
        broker.cluster.catch_up(warn, timeout_seconds=10)
