"""The settings of several issuers, and the manual's settings with each provider's tokens."""

import json
import re
from pathlib import Path

import pytest

from quorumlog.node.config.explain import as_toml
from quorumlog.node.config.oidc import check_oidc_files
from quorumlog.node.config.sources import load_config
from quorumlog.node.errors import ConfigError
from quorumlog.node.security.tokens import TokenInvalid, signing_keys, verify
from tests.node.security.oidc import curve_key

pytestmark = pytest.mark.processes

GUIDE = (Path(__file__).parents[3] / "docs/security/identity-providers.md").read_text()
SETTINGS = dict(re.findall(r"^## (\w+).*?```toml\n(.*?)```", GUIDE, re.DOTALL | re.MULTILINE))
NODE = 'node_id = 1\ndata = "data"\nclient_address = "127.0.0.1:1"\npeer_address = "127.0.0.1:2"\n'
COGNITO = {"header": {"typ": None}, "aud": None, "token_use": "access", "client_id": "SERVICE_CLIENT_ID"}


def load(folder, text, **environment):
    (folder / "node.toml").write_text(NODE + text)
    return load_config(folder / "node.toml", environment)


def verified(folder, provider, claims):
    (issuer,), key = load(folder, SETTINGS[provider]).issuers, curve_key()
    return verify(key.sign(issuer.issuer, **{"header": {"typ": "JWT"}} | claims), signing_keys([key.jwk]), issuer, 0)


@pytest.mark.parametrize(
    ("provider", "claims", "name", "groups"),
    [
        ("Keycloak", {"aud": ["account", "quorumlog"], "groups": "a b", "name": "A\x1b"}, r"A\x1b", {"a b"}),
        ("Kubernetes", {"header": {"typ": None}, "kubernetes.io": {"namespace": "shop"}}, "", {"shop"}),
        (
            "Entra",
            {"aud": "API_CLIENT_ID", "roles": ["shop"], "preferred_username": "a@x", "name": "A"},
            "a@x",
            {"shop"},
        ),
        ("Entra", {"aud": "API_CLIENT_ID", "roles": ["shop"], "_claim_names": {"groups": "src1"}}, "", {"shop"}),
        (
            "Cognito",
            COGNITO | {"cognito:groups": ["shop"], "scope": "openid", "username": "a"},
            "a",
            {"shop", "openid"},
        ),
        ("Cognito", COGNITO | {"scope": "log/read  log/write"}, "", {"log/read", "log/write"}),
    ],
)
def test_the_manuals_settings_take_the_providers_tokens(tmp_path, provider, claims, name, groups):
    token = verified(tmp_path, provider, claims)
    assert (token.display_name, token.groups) == (name, groups)


@pytest.mark.parametrize(
    "changed", [{"client_id": "SERVICE"}, {"client_id": None, "aud": "SERVICE_CLIENT_ID"}, {"token_use": "id"}]
)
def test_cognitos_other_clients_and_id_tokens_are_refused(tmp_path, changed):
    with pytest.raises(TokenInvalid):
        verified(tmp_path, "Cognito", COGNITO | changed)


def test_tables_a_variable_and_the_printed_form_agree(tmp_path):
    console = 'console_url = "https://console.invalid"\nconsole_oidc_client_id = "CONSOLE_CLIENT_ID"\n'
    config = load(tmp_path, console + SETTINGS["Kubernetes"] + SETTINGS["Cognito"])
    assert config.console_issuer == config.issuers[1]
    variable = json.dumps([one.table() for one in config.issuers], default=str)
    assert load(tmp_path, console, QUORUMLOG_OIDC_ISSUERS=variable) == config
    assert load(tmp_path, f"{console}oidc_issuers = {as_toml(config.issuers)}") == config


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        *(({"prefix": prefix}, "prefix") for prefix in ("oidc", "oidc-group", "oidc-a-group", "oidc:a", "k8s", "")),
        ({"issuer": "https://login.example.org/realms/company"}, "twice"),
        ({"issuer": "http://login.invalid"}, "https"),
        ({"discovery_url": "http://login.invalid"}, "https"),
        ({"audiences": []}, "audiences"),
        ({"groups_claims": [[1]]}, "groups_claims"),
        ({"log_level": "info"}, "above"),
        ({"keys_file": "node.toml"}, "JWK set"),
        ({"bearer_token_file": "node.toml"}, "only the token"),
    ],
)
def test_an_unusable_table_is_refused(tmp_path, changed, named):
    table = {"prefix": "oidc-a", "issuer": "https://login.invalid", "audiences": "quorumlog"} | changed
    lines = "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())
    with pytest.raises(ConfigError, match=named):
        check_oidc_files(load(tmp_path, f"{SETTINGS['Keycloak']}[[oidc_issuers]]\n{lines}"))
