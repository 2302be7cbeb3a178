"""Builds in a fresh folder. QUORUMLOG_COMPILE=1 compiles the Kafka record codec. The rest is in pyproject.toml."""

import os
import shutil
import tempfile
import tomllib
from pathlib import Path

from setuptools import Extension, find_packages, setup

COMPILED = Path("build/compiled")


def packages() -> list[str]:
    """Each folder that pyproject.toml gives an import name, and the packages within it."""
    folders = tomllib.loads(Path("pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"]
    if missing := [folder for folder in folders.values() if not Path(folder).is_dir()]:
        # until 0.10: the installer of 0.8 builds from a copy of only those folders that its own release has.
        raise SystemExit(
            f"this copy of the source lacks {', '.join(missing)}. If an older quorumlog has made it, use the new "
            "clone's own installer: sudo deploy/quorumlog-host upgrade ."
        )
    return [*folders, *(f"{name}.{inner}" for name, folder in folders.items() for inner in find_packages(folder))]


def compiled_codec() -> list[Extension]:
    """Translate the codec to C."""
    try:
        from mypyc.build import mypycify
    except ImportError:
        raise SystemExit(
            "QUORUMLOG_COMPILE=1 needs mypyc: run `pip install --upgrade mypy setuptools`, "
            "then install quorumlog with --no-build-isolation"
        ) from None
    # mypyc names a module after its path, and proto/ is installed as quorumlog/proto/.
    package = COMPILED / "source/quorumlog"
    shutil.rmtree(COMPILED, ignore_errors=True)
    shutil.copytree("proto", package / "proto")
    (package / "__init__.py").touch()
    options = ["--config-file=", "--no-site-packages", "--ignore-missing-imports", "--follow-imports=silent"]
    source = str(package / "proto/kafka_records.py")
    return mypycify([*options, f"--cache-dir={COMPILED}/cache", source], target_dir=str(COMPILED / "c"))


match os.environ.get("QUORUMLOG_COMPILE") or "0":
    case "0":
        extensions = []
    case "1":
        extensions = compiled_codec()
    case other:
        raise SystemExit(f"QUORUMLOG_COMPILE is {other!r}: set it to 1 or 0")

# setuptools packs whatever earlier builds left in its folder, so two releases built in one clone would be mixed.
with tempfile.TemporaryDirectory() as folder:
    setup(packages=packages(), ext_modules=extensions, options={"build": {"build_base": folder}})
