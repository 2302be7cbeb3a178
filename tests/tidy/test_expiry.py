"""Code for the previous release is marked, and goes when its time is over. See "Promises" in CONTRIBUTING.md."""

import ast
import re

from dev.docs.markdown import files
from quorumlog.node.metadata.features import OLDEST_SERVED, FeatureLevel
from tests.tidy.sources import PROJECT, ROOT, SOURCES, nodes

UNTIL = re.compile(r"(?:#|//) until (\d+)\.(\d+)(?::|$)")
FOR_REPLAY = re.compile(r"# for replay(?::|$)")
IN_PROGRESS = tuple(int(number) for number in PROJECT["project"]["version"].split(".")[:2])


def markers():
    """The place and the release of each `until`."""
    for name in (*files("*.py"), *files("*.proto")):
        for number, line in enumerate((ROOT / name).read_text().splitlines(), 1):
            if found := UNTIL.search(line):
                yield f"{name}:{number}", (int(found[1]), int(found[2]))


def gates():
    """Each use of a named feature level: its place, the level, and the lines that may have its marker."""
    for source in SOURCES:
        if "FeatureLevel." not in source.text or source.name == "node/metadata/features.py":
            continue
        lines = source.text.splitlines()
        for node in nodes(source):
            match node:
                case ast.Attribute(value=ast.Name(id="FeatureLevel"), attr=name) if name != "BASE":
                    above, own = lines[node.lineno - 2 : node.lineno]
                    marked = [above, own] if above.lstrip().startswith("#") else [own]
                    yield f"{source.name}:{node.lineno}", FeatureLevel[name], marked


def test_no_code_outlives_its_marker():
    expired = [place for place, release in markers() if release <= IN_PROGRESS]
    assert not expired, "delete or update:\n" + "\n".join(expired)


def test_a_gate_that_every_served_cluster_passes_is_needed_for_replay():
    useless = [
        place for place, level, lines in gates() if level <= OLDEST_SERVED and not any(map(FOR_REPLAY.search, lines))
    ]
    assert not useless, "delete these gates, unless stored commands depend on them:\n" + "\n".join(useless)


def test_every_gate_says_how_long_it_stays():
    found = {place: any(UNTIL.search(line) or FOR_REPLAY.search(line) for line in lines) for place, _, lines in gates()}
    assert found, "the search for gates is broken"
    assert [place for place, is_marked in found.items() if not is_marked] == []
