"""The extras install beside the frameworks that the manual lists."""

import re
import tomllib
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[2]
# The newest releases that Quix Streams 3.28.2 allows, with its extra for Protobuf.
BESIDE_QUIX_STREAMS = {"confluent-kafka": "2.15.1", "protobuf": "7.37.1", "rich": "15.0.0", "rocksdict": "0.3.29"}


def test_no_extra_excludes_quix_streams():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [lines for name, lines in project["optional-dependencies"].items() if name != "dev"]
    needed = [Requirement(line) for lines in (project["dependencies"], *extras) for line in lines]
    shared = [one for one in needed if one.name in BESIDE_QUIX_STREAMS]
    assert {one.name for one in shared} == set(BESIDE_QUIX_STREAMS)
    assert [str(one) for one in shared if BESIDE_QUIX_STREAMS[one.name] not in one.specifier] == []


def test_the_mirror_allows_and_is_tested_with_the_kafka_client_of_faststream():
    (needed,) = [one for one in map(Requirement, requires("faststream")) if one.name == "aiokafka"]
    oldest = re.search(r"^aiokafka==(\S+)", (ROOT / ".ci/oldest.lock").read_text(), re.MULTILINE)[1]
    assert oldest in needed.specifier


def test_the_oldest_versions_that_are_tested_have_the_kafka_client_of_quix_streams():
    minor_release = BESIDE_QUIX_STREAMS["confluent-kafka"].rpartition(".")[0]
    assert f"confluent-kafka=={minor_release}." in (ROOT / ".ci/oldest.lock").read_text()
