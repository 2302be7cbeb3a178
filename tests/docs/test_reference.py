"""The generated references match the code."""

import pydoc
import re

import pytest

import quorumlog
from dev.docs import blocking_docstrings, reference
from dev.docs.markdown import FENCE, REFERENCE

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def pages():
    return reference.pages()


def test_the_references_are_up_to_date(pages):
    assert [name for name, text in pages.items() if (REFERENCE / name).read_text() != text] == [], "run `make docs`"


def test_every_exported_name_is_documented(pages):
    text = pages["api.md"] + pages["errors.md"]
    assert [name for name in quorumlog.__all__ if f"`quorumlog.{name}" not in text and f"`{name}`" not in text] == []


def test_the_api_reference_begins_with_producer_consumer_worker_and_job(pages):
    classes = re.findall(r"^## `quorumlog\.(\w+)`", pages["api.md"], re.MULTILINE)
    assert classes[:4] == ["Producer", "Consumer", "Worker", "Job"]


def test_no_signature_of_the_api_reference_has_a_private_argument_or_a_type_of_the_protocol(pages):
    signatures = "".join(fence["code"] for fence in FENCE.finditer(pages["api.md"]))
    assert re.findall(r"\bpb\.\w+|\b_\w+", signatures) == []


def test_nested_methods_and_commands_are_found_with_their_arguments(pages):
    def section(page, title):
        return pages[page].partition(f"# `{title}`\n")[2].partition("\n#")[0]

    assert "| `if_not_exists` |" in section("api.md", "Client.topics.create")
    assert "max_attempts: " in section("api.md", "Client.queues.create")
    assert "--faults" in section("cli.md", "quorumlog chaos run")


def test_help_explains_the_arguments_of_blocking_calls():
    stale = [path.name for path, text in blocking_docstrings.sources().items() if path.read_text() != text]
    assert stale == [], "run `make docs`"
    with quorumlog.connect("127.0.0.1:1", lazy=True) as client:
        for call, argument in (client.topics.create, "if_not_exists"), (client.consumer, "on_revoke"):
            assert f" {argument}: " in pydoc.render_doc(call).partition("Args:")[2]
