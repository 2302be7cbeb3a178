"""The settings of single sign-on, beyond their values: their files, and which must agree between nodes."""

from __future__ import annotations

import json
from typing import Final

from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import ConfigError
from quorumlog.proto.text import read_password

_SHARED: Final = (
    *("oidc_issuer", "oidc_audience", "oidc_principal_claim", "oidc_groups_claim"),
    *("oidc_token_types", "oidc_clock_skew_seconds"),
)


def shared_settings(config: NodeConfig) -> dict[str, str]:
    """Those that decide whether a token is valid and whom it names, as TOML values."""
    return {name: json.dumps(getattr(config, name)) for name in _SHARED}


def check_oidc_files(config: NodeConfig) -> None:
    """Raise ConfigError now, and not at somebody's first login."""
    if not config.oidc_issuer:
        return
    from quorumlog.proto.oidc.provider import trust  # slow to import

    for name, read, content in (
        ("oidc_ca_file", trust, "PEM certificates"),
        ("console_oidc_client_secret_file", read_password, "only the secret"),
    ):
        if (path := getattr(config, name)) is not None:
            try:
                read(path)
            except (OSError, ValueError) as error:
                raise ConfigError(f"{name} cannot be used: {error}; give a file that holds {content}") from None
