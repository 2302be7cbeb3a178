"""The manual builds strictly, into a site that needs no other host."""

import re
import subprocess
import sys

import pytest

from dev.docs.markdown import ROOT

pytestmark = pytest.mark.processes


@pytest.mark.slow
def test_the_site_builds_and_stands_alone(tmp_path):
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path], cwd=ROOT, check=True)
    pages = {str(path.relative_to(tmp_path)): path.read_text() for path in tmp_path.rglob("*.html")}

    remote = re.compile(r'<(?:script|link|img|iframe)\b[^>]*="(?:https?:)?//')
    assert [name for name, html in pages.items() if remote.search(html)] == []
    assert 'href="../repository/proto/messaging.proto.html"' in pages["clients/grpc.html"]
    assert "ProduceOnce" in pages["repository/proto/client.proto.html"]
    assert 'href="../../kafka/kafka.html#tls"' in pages["repository/deploy/index.html"]
    assert not re.search("(python|sh) test|text output", pages["start/tutorial.html"])
