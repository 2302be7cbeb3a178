"""The chart's sidecar, against a stand-in for the API server."""

import runpy
import shutil
from http.server import BaseHTTPRequestHandler

import pytest

from dev.docs.markdown import ROOT
from tests.harness.http_server import serving
from tests.node.tls.company import Company


class Machine(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"metadata": {"labels": {"zone": "a"}}}')


def test_the_api_servers_certificate_needs_the_accounts_ca_and_its_name_but_no_extensions(tmp_path, monkeypatch):
    """As in older clusters, the CA has no key usage, and its certificates name no authority key."""
    sidecar = runpy.run_path(str(ROOT / "deploy/helm/quorumlog/scripts/sidecar.py"))
    sidecar["get"].__globals__["ACCOUNT"] = tmp_path
    folder = Company(tmp_path / "cluster").server("127.0.0.1")
    stranger = Company(tmp_path / "stranger").server("127.0.0.1")
    (tmp_path / "token").write_text("token")

    def rack(host, trusted):
        shutil.copy(trusted / "ca.crt", tmp_path)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", host)
        return sidecar["rack_of"]("machine", "zone")

    with serving(Machine, tls=folder) as server:
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        assert rack("127.0.0.1", folder) == "a"
        for host, trusted in ("localhost", folder), ("127.0.0.1", stranger):
            with pytest.raises(sidecar["Unavailable"], match=r"CERTIFICATE_VERIFY_FAILED.*ca\.crt"):
                rack(host, trusted)
