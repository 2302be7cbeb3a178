"""The commands in the guides, for the checks to run."""

import shutil
import textwrap

from dev.docs.markdown import FENCE
from tests.deploy.tools import ROOT, run, tool


def blocks(text, heading):
    """The code blocks in one section of a Markdown page."""
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [textwrap.dedent(fence["code"]) for fence in FENCE.finditer(section)]


def guide(page, heading):
    """The code blocks in one section of a page of docs/cluster."""
    return blocks((ROOT / "docs/cluster" / page).read_text(), heading)


def install_python(root):
    """Install Python as the guide says, into the file system in the folder `root`."""
    (commands,) = guide("hosts.md", "Install Python")
    shutil.copy(tool("micromamba"), root / "usr/local/bin")
    mounts = 'mount --bind "$1/opt" /opt; mount --bind "$1/usr/local/bin" /usr/local/bin'
    run("unshare", "--mount", "bash", "-ec", f"{mounts}\n{commands}", "bash", root)
