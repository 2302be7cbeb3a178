"""Rewrite the table of the performance page and the README's chart from saved results."""

import argparse
from pathlib import Path

from dev.bench.compare import FOLDER, ROOT
from dev.bench.compare.chart import chart
from dev.bench.compare.results import Results
from dev.bench.compare.summary import summary

IMAGE = "![Throughput, latency and failover of quorumlog, Kafka, RabbitMQ and NATS](docs/reference/comparison.svg)"


def replace_section(page: Path, name: str, text: str) -> None:
    """Replace what stands between the page's two markers of that name."""
    begin, end = f"<!-- {name} -->", f"<!-- /{name} -->"
    before, _, rest = page.read_text().partition(begin)
    _, found, after = rest.partition(end)
    if not found:
        raise SystemExit(f"{page} needs the lines {begin} and {end}")
    page.write_text(f"{before}{begin}\n\n{text.strip()}\n\n{end}{after}")


def publish(results: Results, root: Path) -> None:
    replace_section(root / "docs/reference/performance.md", "compare", summary(results))
    (root / "docs/reference/comparison.svg").write_text(chart(results))
    results.save(root / "docs/reference/comparison.json")
    replace_section(root / "README.md", "compare", IMAGE)


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m dev.bench.compare.publish", description=__doc__)
    parser.add_argument("results", type=Path, nargs="?", default=FOLDER / "results.json", help="default: %(default)s")
    publish(Results.load(parser.parse_args().results), ROOT)
