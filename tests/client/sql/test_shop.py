import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

from dev.docs.markdown import FENCE, ROOT
from tests.harness.waiting import until

pytestmark = pytest.mark.processes

SHOP = ROOT / "examples/shop"


def blocks(language):
    return [
        one["code"]
        for one in FENCE.finditer((ROOT / "docs/applications/shop.md").read_text())
        if one["info"] == language
    ]


def fetch(url, form=None):
    with build_opener(ProxyHandler({})).open(url, form) as response:
        return response.read().decode()


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_shop_takes_orders_while_its_cluster_is_down():
    command = [sys.executable, SHOP, "--port", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as shop:
        try:
            orders = re.search(r"http://\S+", shop.stdout.readline())[0] + "orders"
            print(file=shop.stdin, flush=True)
            assert any("down" in line for line in shop.stdout)
            fetch(orders, b"customer=Ada&item=book")
            assert "&lt;b&gt;<td>lamp<td>placed" in fetch(orders, b"customer=<b>&item=lamp")
            print(file=shop.stdin, flush=True)
            assert any("is up" in line for line in shop.stdout)
            until(lambda: fetch(orders).count("receipt sent") == 2, pause=0.5, seconds=90)
            assert "Revenue: 52." in fetch(orders)
        finally:
            shop.terminate()
        assert shop.wait() == 0


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_the_guide_builds_the_shop(cluster, tmp_path):
    (tmp_path / "store.py").write_text("\n\n".join(blocks("python")))
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "QUORUMLOG_BOOTSTRAP": cluster.bootstrap}
    printed = subprocess.check_output(["bash", "-ec", blocks("sh")[-1]], cwd=tmp_path, env=environment, text=True)
    assert "receipt to 'Ada'" in printed


def test_the_guide_shows_the_code_of_the_shop():
    assert (SHOP / "store.py").read_text().endswith("\n\n".join(blocks("python")))
