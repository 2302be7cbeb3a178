"""Packs `quorumlog-host` into one file that Python runs. With a host's files in it, that is a bundle."""

from __future__ import annotations

import io
import zipfile
from collections.abc import Mapping
from importlib.resources import files
from typing import Final

NAME: Final = "quorumlog-host"
MANIFEST: Final = "bundle.json"
SOFTWARE: Final = "software"
_PACKAGES: Final = ("quorumlog", "quorumlog/proto", "quorumlog/node", "quorumlog/node/setup")
_SHARED: Final = (("quorumlog.node", "clock.py"), ("quorumlog.proto", "text.py"), ("quorumlog.proto", "units.py"))
_HOST: Final = "quorumlog.node.setup.host"
_CUT_SHORT: Final = b"'This file is incomplete: copy it again.\n"
"""Python takes an archive without its end for source text, and shows the line of the first syntax error."""
# Any Python 3 must be able to parse this.
_MAIN: Final = """import sys

if not (3, 11) <= sys.version_info < (3, 15):
    sys.exit(
        "quorumlog-host: this is Python %d.%d, but nodes need 3.11 to 3.14: apt install python3.11-venv, "
        "and run this with python3.11" % sys.version_info[:2]
    )
from quorumlog.node.setup.host.main import main

sys.exit(main(sys.argv))
"""


def program(bundled: Mapping[str, bytes] | None = None) -> bytes:
    """Return a zip application of this package and the `bundled` files."""
    own = ((_HOST, one.name) for one in files(_HOST).iterdir() if one.name.endswith(".py"))
    contents = {"__main__.py": _MAIN.encode()} | {f"{package}/__init__.py": b"" for package in _PACKAGES}
    for package, name in (*_SHARED, *own):
        contents[f"{package.replace('.', '/')}/{name}"] = (files(package) / name).read_bytes()
    result = io.BytesIO()
    with zipfile.ZipFile(result, "w") as archive:
        for name, content in sorted({**contents, **(bundled or {})}.items()):
            archive.writestr(name, content)
    # The archive's offsets leave out the first lines, so that they can be replaced.
    return b"#!/usr/bin/env python3\n" + _CUT_SHORT + result.getvalue()
