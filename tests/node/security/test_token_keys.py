"""How a node follows the keys of a provider that is behind HTTPS with a private CA."""

import asyncio
import json
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from unittest.mock import Mock, patch

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.common.oidc.provider import Provider, ProviderFailed
from quorumlog.node.api.tokens.logins import RefusedToken
from quorumlog.node.clock import ManualClock
from quorumlog.node.runtime.oidc import OidcVerifier
from quorumlog.node.security.key_ring import RETRY_SECONDS
from quorumlog.proto import client_pb2 as pb
from tests.harness.http_server import serving
from tests.harness.waiting import WAIT
from tests.node.security.oidc import CONFIG, curve_key
from tests.node.tls.company import Company

pytestmark = pytest.mark.processes


class Documents(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer, keys = self.server.issuer, [key.jwk for key in self.server.keys]
        body = {"keys": keys} if self.path == "/keys" else {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{json.dumps(body)}".encode())


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.setattr("quorumlog.common.oidc.provider.TIMEOUT_SECONDS", WAIT)
    folder = Company(tmp_path / "company").server("127.0.0.1")
    with serving(Documents, tls=folder) as server:
        server.issuer, server.ca_file, server.keys = f"https://127.0.0.1:{server.server_port}", folder / "ca.crt", []
        yield server


def test_the_providers_certificate_needs_a_trusted_ca_and_its_host_name(server):
    for issuer, ca_file in (server.issuer, None), (server.issuer.replace("127.0.0.1", "localhost"), server.ca_file):
        with pytest.raises(ProviderFailed, match="CERTIFICATE_VERIFY_FAILED"):
            Provider(issuer, ca_file).keys()


def test_a_ca_that_works_as_the_ca_file_also_works_among_the_systems(server, monkeypatch):
    """Like many private CAs, this one has no key usage, and its certificates name no authority key."""
    monkeypatch.setenv("SSL_CERT_FILE", str(server.ca_file))
    assert Provider(server.issuer).keys() == []
    with pytest.raises(ProviderFailed, match="CERTIFICATE_VERIFY_FAILED"):
        Provider(server.issuer.replace("127.0.0.1", "localhost")).keys()


@pytest.mark.slow
def test_a_new_key_and_one_that_was_briefly_missing_work_before_the_next_refresh(server, tmp_path):
    async def story():
        config = replace(CONFIG, data=tmp_path, oidc_issuer=server.issuer, oidc_ca_file=server.ca_file)
        api = Mock(host=Mock(broker=None))
        api.tokens.tick.side_effect = SeededBug  # a bug must not end the verifier
        verifier, results = OidcVerifier(config, api, clock := ManualClock()), asyncio.Queue()

        async def code_for(key):
            verifier.verify(key.sign(server.issuer), results.put_nowait)
            result = await results.get()
            return result.error.code if isinstance(result, RefusedToken) else pb.OK

        first, second = curve_key(), curve_key()
        running = asyncio.create_task(verifier.run())
        for key in first, second:
            server.keys = [key]
            assert await code_for(key) == pb.OK
        assert await code_for(first) == pb.TOKEN_EXPIRED
        server.keys = [first, second]
        clock.advance(RETRY_SECONDS)
        assert await code_for(first) == pb.OK
        clock.advance(RETRY_SECONDS)
        with patch("quorumlog.node.runtime.oidc.signing_keys", side_effect=SeededBug):
            assert await code_for(curve_key()) == pb.NOT_YET_AVAILABLE
        assert await code_for(first) == pb.OK
        running.cancel()

    asyncio.run(asyncio.wait_for(story(), WAIT))
