"""MkDocs hooks that make a site of pages written for reading in the repository.

Whatever a page links to outside docs/ becomes a page under repository/, so the site needs no copy of the repository.
"""

import os
import re
from pathlib import Path

from mkdocs.structure.files import File, InclusionLevel

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?P<path>[^):#\s]+)(?=[#)])", re.DOTALL)


def on_files(files, config):
    waiting = [DOCS / file.src_uri for file in files.documentation_pages()]
    seen = set(waiting)
    while waiting:
        source = waiting.pop()
        text, targets = with_site_links(source)
        if source.is_relative_to(DOCS):
            files.get_file_from_path(site_path(source)).content_string = text
        else:
            files.append(File.generated(config, site_path(source), content=text, inclusion=InclusionLevel.NOT_IN_NAV))
        new = {target for target in targets - seen if not target.is_relative_to(DOCS)}
        seen |= new
        waiting += sorted(new)


def on_page_markdown(markdown, **_):
    """Translate what only GitHub's Markdown accepts: our markers on fences, and escaped bars in a table's code."""
    markdown = re.sub(r"(?m)^( *```\w+) test$", r"\1", markdown).replace("```text output", '```text title="Output"')
    return re.sub(r"(?m)^\|.*", unescape_bars, markdown)


def unescape_bars(row):
    return re.sub(r"`[^`]*`", lambda code: code[0].replace("\\|", "|"), row[0])


def site_path(source):
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS).as_posix()
    return f"repository/{source.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def as_markdown(source):
    if source.suffix == ".md":
        return source.read_text()
    title = f"# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        return title + "".join(f"- [{one.stem}]({source.name}/{one.name})\n" for one in sorted(source.glob("*.md")))
    return f"---\nsearch:\n  exclude: true\n---\n{title}````{source.suffix[1:]}\n{source.read_text()}\n````\n"


def with_site_links(source):
    """Return the page's text, and the files that it links to. A dead link stays, for MkDocs to report."""
    targets = set()

    def replace(found):
        if not found["path"] or not (target := (source.parent / found["path"]).resolve()).exists():
            return found[0]
        targets.add(target)
        return "](" + os.path.relpath(site_path(target), Path(site_path(source)).parent)

    return CODE_OR_LINK.sub(replace, as_markdown(source)), targets
