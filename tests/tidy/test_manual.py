"""The manual's links and paths exist, and its install commands work."""

import re

from dev.docs.markdown import FENCE, ROOT, files

PAGES = files("*.md")
# `quorumlog[node] @ git+...` names its source, so it works.
BARE_INSTALL = re.compile(
    r"(?:pip[3x]?|uv|uv tool|poetry) (?:install|add)\s+(?:-\S+ )*['\"]?quorumlog(?:\[.*?\])?+(?! ?@|[-/\w])"
)


def prose(path):
    return FENCE.sub("", path.read_text())


def anchors(path):
    titles = re.findall(r"^#+ (.+)", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def dead_links(page):
    for link in re.findall(r"\]\(([^):\s]+)\)", re.sub(r"`[^`]*`", "", prose(page))):
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            yield link


def test_links_lead_to_files_and_headings():
    assert [(name, link) for name in PAGES for link in dead_links(ROOT / name)] == []


def test_the_index_and_the_navigation_list_every_page_in_one_order():
    navigation = re.findall(r"- .*: (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)
    index = re.findall(r"\]\((\S+\.md)\)", (ROOT / "docs/README.md").read_text())
    assert navigation == ["README.md", *(link.replace("../", "repository/") for link in index)]
    assert {name.removeprefix("docs/") for name in files("docs/*.md")} - set(navigation) == set()


def test_source_files_that_pages_name_exist():
    path = re.compile(
        r"`((?:chaos|cli|client|common|console|dev|integrations|node|proto|raft|tests|tools)/[\w/]+(?:\.\w+|/))`"
    )
    named = [(name, found) for name in PAGES for found in path.findall(prose(ROOT / name))]
    assert [(name, found) for name, found in named if not (ROOT / found).exists()] == []


def test_pages_that_the_code_names_exist():
    page = re.compile(r"\bdocs/[\w/-]+\.md")
    named = [(name, found) for name in files("*.py", "*.proto") for found in page.findall((ROOT / name).read_text())]
    assert [(name, found) for name, found in named if not (ROOT / found).exists()] == []


def test_nothing_installs_the_package_by_its_bare_name():
    names = files("*.md", "*.py", "deploy", ":!dev/*.py", ":!tests/*.py")
    found = [name for name in names if BARE_INSTALL.search((ROOT / name).read_text())]
    assert found == [], "the package is not on PyPI: write pip install '.[extra]'"


def test_dead_links_and_bare_names_are_recognized(tmp_path):
    (page := tmp_path / "page.md").write_text("# A `b.c`\n[x](#a-bc) [x](page.md#gone) [`x`](gone.md) `f[0](x)`")
    assert list(dead_links(page)) == ["page.md#gone", "gone.md"]
    targets = ["quorumlog", "-U 'quorumlog[node]'", "'.[node]'", "'quorumlog[node] @ git+file:///clone'"]
    assert [one for one in targets if BARE_INSTALL.search(f"pip install {one}")] == targets[:2]
