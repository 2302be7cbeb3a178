"""Which version of a dependency a release gets. pip resolves them from folders, and installs nothing."""

import zipfile

import pytest

from quorumlog.node.setup.host.dependencies import Dependencies, SoftwareChoice
from tests.node.setup.machines import borrow_packages, create_environment, use_no_index

pytestmark = pytest.mark.processes


def write_wheel(folder, package, version, requires="", tested=""):
    """Write a wheel without code. `requires` are lines of its metadata, and `tested` is its list of tested versions."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"{package}-{version}-py3-none-any.whl"
    info = f"{package}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {package}\nVersion: {version}\n{requires}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        if tested:
            wheel.writestr("quorumlog/node/setup/tested-versions.txt", tested)
    return path


@pytest.mark.slow
@pytest.mark.parametrize(
    ("choice", "expected"),
    [
        (SoftwareChoice(), "1"),
        (SoftwareChoice(newest=True), "3"),
        (SoftwareChoice(requirements=["helper==2"], newest=True), "2"),
    ],
    ids=["tested", "newest", "named"],
)
@pytest.mark.sweep(quick=1)
def test_a_host_gets_the_tested_version_unless_told_otherwise(choice, expected, tmp_path, monkeypatch):
    for version in "123":
        write_wheel(tmp_path / "index", "helper", version)
    use_no_index(monkeypatch)
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    requires = "Provides-Extra: node\nRequires-Dist: helper\n"
    wheel = write_wheel(tmp_path / "wheels", "quorumlog", "9", requires, tested="helper==1\n")
    create_environment(tmp_path / "tools", borrow_packages(tmp_path / "borrowed"))

    dependencies = Dependencies(wheel, ["node"], tmp_path / "tools")
    dependencies.choose(choice, base=None, keeps_quorumlog=False)
    assert dict(dependencies.resolve())["helper"] == expected
