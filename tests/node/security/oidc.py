"""A real identity provider, keys that also sign the tokens which it would not issue, and a cluster that trusts it."""

import json
import os
import shutil
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa

import quorumlog
from quorumlog.common.acls import acl_to_wire
from quorumlog.node.config.settings import NodeConfig
from tests.harness.ports import free_ports
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire
from tests.node.security.site import PASSWORD, Site, acl_of

HERE = Path(__file__).parent
INSTALLED = HERE.parents[2] / ".tools/oidc-provider"
SECRET = "a secret: 100% +/="
HOST = "127.0.0.2"
"""To a browser, this is another site than the console's."""


class Key:
    def __init__(self, private=None, algorithm="RS256"):
        self.private, self.algorithm = private or rsa.generate_private_key(65537, 2048), algorithm
        self.jwk = jwt.get_algorithm_by_name(algorithm).to_jwk(self.private, as_dict=True) | {"kid": fresh("key")}
        self.jwk.pop("key_ops", None)

    def sign(self, issuer, seconds=600, header=None, **claims):
        """A claim of None is left out."""
        now = time.time()
        claims = {"iss": issuer, "aud": "quorumlog", "sub": "ann", "iat": now, "exp": int(now + seconds)} | claims
        payload = json.dumps({name: value for name, value in claims.items() if value is not None}).encode()
        header = {"typ": "at+jwt", "kid": self.jwk["kid"]} | (header or {})
        key = jwt.Key.load(self.private, header.get("alg", self.algorithm))
        return jwt.PyJWS().encode(payload, key, headers=header)


class Provider:
    def __init__(self, process):
        self._process, self.issuer = process, f"http://{HOST}:{free_ports(1)[0]}"
        self._settings = {"issuer": self.issuer, "secret": SECRET, "redirect": self.issuer}
        self.credentials = quorumlog.ClientCredentials(self.issuer, "billing", SECRET)
        self.change([Key()], seconds=600, groups=["shop"])

    def change(self, keys=None, **settings):
        self.keys = keys or self.keys
        if (changed := self._settings | settings | {"keys": [key.jwk for key in self.keys]}) == self._settings:
            return
        self._settings = changed
        print(json.dumps(self._settings), file=self._process.stdin, flush=True)
        assert self._process.stdout.readline() == "ok\n"

    def sign(self, **claims):
        return self.keys[0].sign(self.issuer, **claims)


@contextmanager
def running_provider():
    if not (shutil.which("node") and (INSTALLED / "node_modules").exists()):
        reason = "the identity provider is not installed; with Node.js, run: make oidc-provider"
        (pytest.fail if os.environ.get("REQUIRE_OIDC") else pytest.skip)(reason)
    command = ["node", "--input-type=module", "--eval", (HERE / "provider/serve.js").read_text()]
    with subprocess.Popen(command, cwd=INSTALLED, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield Provider(process)


def bearer(token, acting=""):
    return f"n,{acting and 'a=' + acting},\x01auth=Bearer {token}\x01\x01".encode()


def sasl(wire, token, acting=""):
    assert not wire.call("SaslHandshake", 1, mechanism="OAUTHBEARER")["error_code"]
    return wire.call("SaslAuthenticate", 2, auth_bytes=bearer(token, acting))


def forged(token):
    return token[:-20] + token[-20:-10][::-1] + token[-10:]


class TokenSite(Site):
    """Wherever `Site` takes a user, this also takes a token. A wrong password then spoils its signature."""

    def __init__(self, provider, nodes=1, **settings):
        self.provider = provider
        self.oidc = {"oidc_issuer": provider.issuer, "oidc_audience": "quorumlog"} | settings
        super().__init__(nodes, settings=self.oidc)

    def group(self, *grants, name=None):
        name = name or fresh("group")
        self.rpc("AlterSecurity", "admin", add_acls=[acl_to_wire(acl_of(f"oidc-group:{name}", one)) for one in grants])
        return name

    def user(self, *grants):
        """Each permission comes from another group."""
        groups = {fresh("group"): grant for grant in grants}
        acls = [acl_to_wire(acl_of(f"oidc-group:{name}", grant)) for name, grant in groups.items()]
        self.rpc("AlterSecurity", "admin", add_acls=acls)
        return self.provider.sign(sub=fresh("user"), groups=list(groups))

    def authorization(self, user, password):
        if user == "admin":
            return super().authorization(user, password)
        return f"Bearer {user if password == PASSWORD else forged(user)}"

    def kafka_login(self, user, node=1):
        wire = Wire(self.addresses[node])
        assert sasl(wire, user)["session_lifetime_ms"] > 0
        return wire

    def begin_wrong_login(self, wire, user):
        sasl(wire, forged(user))
        return b"\x01", b"signature is wrong"

    def amqp(self, user, password=PASSWORD, **more):
        if user == "admin":
            return super().amqp(user, password, **more)
        return super().amqp("ignored", user if password == PASSWORD else forged(user), **more)


ISSUER = "https://login.invalid"
CONFIG = NodeConfig(1, Path("data"), "127.0.0.1:1", "127.0.0.1:2", oidc_issuer=ISSUER, oidc_audience="quorumlog")


def curve_key():
    return Key(ec.generate_private_key(ec.SECP256R1()), "ES256")
