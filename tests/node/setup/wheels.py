"""Wheels that stand for a patched dependency, or for quorumlog."""

import re
import zipfile
from importlib.metadata import distribution

EMPTY_WHEEL = "quorumlog-1.0-py3-none-any.whl"


def with_version(package, version, folder):
    """Pack an installed package as a wheel with another version."""
    installed = distribution(package)
    old, new = (f"{package}-{one}.dist-info" for one in (installed.version, version))
    tag = re.search(r"(?m)^Tag: (\S+)", installed.read_text("WHEEL"))[1]
    path = folder / f"{package}-{version}-{tag}.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for file in installed.files:
            if file.suffix == ".pyc" or file.parts[0] == "..":
                continue
            content = file.read_binary()
            if file.name == "METADATA":
                content = re.sub(rb"(?m)^Version: .*", f"Version: {version}".encode(), content, count=1)
            elif file.name == "RECORD":
                content = content.replace(old.encode(), new.encode())
            wheel.writestr(str(file).replace(old, new), content)
    return path


def write_empty_wheel(folder):
    """A wheel of quorumlog without code."""
    path = folder / EMPTY_WHEEL
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("quorumlog/__init__.py", "")
    return path
