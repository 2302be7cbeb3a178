"""The console's side of the code flow, against an HTTPS server that answers as a real provider would not."""

import asyncio
import json
import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest

from quorumlog.console.auth.sign_on import SignOn
from quorumlog.console.errors import HttpError
from tests.harness.forking import run_cli
from tests.node.security.oidc import Key

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{json.dumps(self.server.answer)}".encode())

    def do_POST(self):
        self.do_GET()


@pytest.fixture(scope="module")
def sign_in(tmp_path_factory):
    folder, key = tmp_path_factory.mktemp("provider") / "pki", Key()
    assert run_cli(["cert", str(folder), "--node", "1=127.0.0.1"]).returncode == 0
    context, files = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), folder / "node-1"
    context.load_cert_chain(files / "tls.crt", files / "tls.key")

    async def run(next_path="/", ca_file=files / "ca.crt", **claims):
        options = {"url": issuer, "client_id": "console", "secret_file": "", "scopes": [], "audience": "quorumlog"}
        sign_on = SignOn(options | {"issuer": issuer, "discovery_url": "", "ca_file": ca_file, "clock_skew_seconds": 0})
        url, state = await sign_on.begin(next_path)
        claims = {"aud": "console", "nonce": dict(parse_qsl(urlsplit(url).query))["nonce"]} | claims
        server.answer |= {"access_token": "any", "id_token": key.sign(issuer, **claims)}
        return (await sign_on.finish({"code": "any", "state": state}, state))[1]

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket, issuer = context.wrap_socket(server.socket, True), f"https://127.0.0.1:{server.server_port}"
        urls = dict.fromkeys(("issuer", "authorization_endpoint", "token_endpoint", "jwks_uri"), issuer)
        server.answer = urls | {"keys": [key.jwk]}
        threading.Thread(target=server.serve_forever).start()
        yield lambda **changed: asyncio.run(run(**changed))
        server.shutdown()


def test_the_browser_returns_only_to_a_page_of_the_console(sign_in):
    assert sign_in(next_path="/topics?page=2") == "/topics?page=2"
    for path in "//other.invalid", "/\\other.invalid", "/\t/other.invalid", "javascript:1", "/login/oidc":
        assert sign_in(next_path=path) == "/"


@pytest.mark.parametrize(
    ("changed", "reason"), [({"nonce": "other"}, "nonce"), ({"aud": "other"}, "audience"), ({"ca_file": ""}, "verify")]
)
def test_another_logins_id_token_and_an_untrusted_provider_are_refused(sign_in, changed, reason):
    with pytest.raises(HttpError, match=reason):
        sign_in(**changed)
