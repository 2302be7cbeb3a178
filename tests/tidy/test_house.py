"""The house: what is packaged, what is written down, nothing left lying about."""

import re
from collections import Counter
from pathlib import Path

import pytest

from dev.docs.markdown import files
from tests.tidy.sources import FOLDERS, PROJECT, ROOT

TRACKED = [Path(name) for name in files("*", untracked=False)]
MARKDOWN = [path for path in TRACKED if path.suffix == ".md"]


def test_every_package_has_an_init() -> None:
    folders = {path.parent for path in TRACKED if path.parts[0] in FOLDERS and path.suffix == ".py"}
    assert {folder for folder in folders if not (ROOT / folder / "__init__.py").exists()} == set()


def test_no_source_folder_has_more_than_25_handwritten_modules():
    modules = [path for path in TRACKED if path.parts[0] in FOLDERS and path.suffix == ".py"]
    counts = Counter(path.parent for path in modules if "_pb2" not in path.stem and path.stem != "__init__")
    assert {folder: count for folder, count in counts.items() if count > 25} == {}


def test_no_test_module_imports_from_another():
    reruns = Path("tests/node/security/test_token_matrix.py")  # runs another module's tests with other fixtures
    imported = re.compile(r"^ *(from|import) tests\b.*[. ]test_\w+", re.MULTILINE)
    modules = [path for path in TRACKED if path.match("test_*.py") and path != reruns]
    found = [str(path) for path in modules if imported.search((ROOT / path).read_text())]
    assert not found, "move what they share into a module of helpers"


def test_the_plain_client_needs_only_a_few_small_packages() -> None:
    names = {re.split("[><=]", dependency)[0] for dependency in PROJECT["project"]["dependencies"]}
    assert names == {"grpcio", "protobuf", "cramjam", "google-crc32c", "hpack", "python-json-logger"}


@pytest.mark.parametrize("path", [path for path in TRACKED if path.suffix == ".lock"], ids=str)
def test_a_lock_file_names_no_registry_and_hashes_everything(path) -> None:
    lock = (ROOT / path).read_text()
    assert "://" not in lock
    assert not re.search(r"^\s*--(index|extra|find|trusted)", lock, re.MULTILINE)
    pinned = re.findall(r"^[a-z0-9-]+==\S+ (?:;.* )?\\\n    --hash=", lock, re.MULTILINE)
    assert len(pinned) == len(re.findall(r"^[a-z]", lock, re.MULTILINE)) > 0


def pins(name):
    return set(re.findall(r"^\S+==\S+", (ROOT / name).read_text(), re.MULTILINE))


def test_the_lock_files_agree():
    full, oldest = pins("requirements/dev.lock"), pins(".ci/oldest.lock")
    assert len(full) > 20
    assert pins("requirements/demo.lock") < full, "run `make lock`"
    assert pins("requirements/demo.lock") - pins("requirements/image.lock") == {
        pin for pin in full if pin.startswith("pika==")
    }, "the image lacks what a node needs: run `make lock`"
    assert pins("requirements/image.lock") < full, "run `make lock`"
    assert pins("node/setup/tested-versions.txt") == pins("requirements/image.lock"), "run `make lock`"
    assert {floor.replace(">=", "==") for floor in PROJECT["project"]["dependencies"]} < oldest
    assert pins("requirements/proto.lock") < oldest


def test_the_lowest_version_of_each_extra_is_the_one_that_is_tested():
    extras = [needs for name, needs in PROJECT["project"]["optional-dependencies"].items() if name != "dev"]
    floors = re.findall(r"'([\w-]+)(?:\[\S*\])?>=([\w.]+)", str(extras))
    tested = {re.sub(r"(\.0)+$", "", pin) for pin in pins(".ci/oldest.lock")}
    assert {re.sub(r"(\.0)+$", "", "==".join(floor)) for floor in dict(floors).items()} < tested, (
        "delete that lock, and run `make lock`"
    )


@pytest.mark.parametrize("name", ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "LICENSE"])
def test_what_a_reader_looks_for_is_there(name: str) -> None:
    assert (ROOT / name).is_file()


def test_the_architecture_names_every_folder() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text()
    folders = {path.parts[0] for path in TRACKED if len(path.parts) > 1 and not path.parts[0].startswith(".")}
    assert {folder for folder in folders if f"{folder}/" not in text} == set()


@pytest.mark.parametrize("path", MARKDOWN, ids=str)
def test_a_page_has_one_title(path: Path) -> None:
    text = re.sub(r"^```.*?^```", "", (ROOT / path).read_text(), flags=re.MULTILINE | re.DOTALL)
    assert len(re.findall(r"^# ", text, re.MULTILINE)) == 1


def test_nothing_is_left_to_be_done_later() -> None:
    marks = re.compile("|".join(word + mark for word, mark in (("FIX", "ME"), ("TO", "DO"), ("X" * 2, "X"))))
    found = []
    for path in TRACKED:
        if path.suffix in {".py", ".proto", ".md", ".toml", ".sh", ""} and path.name != "LICENSE":
            text = (ROOT / path).read_text()
            found += [f"{path}:{number}" for number, line in enumerate(text.splitlines(), 1) if marks.search(line)]
    assert found == []
