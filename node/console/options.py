"""What a node tells its console process, and what it hears back."""

from dataclasses import dataclass, field
from importlib.util import find_spec
from typing import Final, NamedTuple, TypedDict

from quorumlog.common.extras import SCHEMA_LIBRARIES, install_hint
from quorumlog.node.config.listeners import SCHEMA_REGISTRY, Listener

OPTIONS_VARIABLE: Final = "QUORUMLOG_CONSOLE_OPTIONS"
"""Other users of the machine could read a command line."""
SIGN_ON_PATH: Final = "/login/oidc"
CALLBACK_PATH: Final = "/login/oidc/callback"


class SignOnOptions(TypedDict):
    """The console's registration at the identity provider. A file that is not set is empty."""

    issuer: str
    discovery_url: str
    url: str
    client_id: str
    secret_file: str
    scopes: list[str]
    audience: str
    ca_file: str
    clock_skew_seconds: float


@dataclass(frozen=True, slots=True)
class Options:
    """`hosts` are the names that the Host header may have. `sockets` are inherited descriptors that already listen."""

    node_id: int
    bootstrap: str
    tls: str | None
    hosts: list[str]
    sockets: list[int]
    listeners: dict[str, tuple[str, int]]
    """Host and port of the management API ("http"), AMQP and MQTT, where they are on."""
    node_address: str
    """Where the node listens. `bootstrap` is what it advertises, which its own machine may not reach."""
    key: str = field(repr=False)
    """Makes the nodes believe the visitors' addresses."""
    tls_client_ports: str | None
    trusted_proxies: list[str]
    forwarded_header: str
    issuers: list[str] = field(default_factory=list)
    sign_on: SignOnOptions | None = None
    ports: list[tuple[str, int]] = field(default_factory=list)
    """The protocol and number of each port of the node."""
    registry_port: int = 0
    """The port of the node's own schema registry, or 0."""
    base_path: str = ""
    """The path of `console_url`, without a slash at its end."""
    schema_registry_url: str = field(default="", repr=False)


class RefusalReport(NamedTuple):
    """A refused request. It travels as a JSON array on a line of its own."""

    listener: str
    host: str
    api: str
    reason: str
    message: str
    user: str = ""
    user_agent: str = ""


def is_installed(listener: Listener) -> bool:
    """Whether the extras that one of `WEB_LISTENERS` needs are there, without importing them."""
    libraries = ("jinja2", "starlette", "uvicorn", *(SCHEMA_LIBRARIES if listener is SCHEMA_REGISTRY else ()))
    return all(map(find_spec, libraries))


def how_to_install(listener: Listener) -> str:
    """The command that installs those extras."""
    return install_hint("console,schemas" if listener is SCHEMA_REGISTRY else "console")
