"""Results as an SVG bar chart. It has its own background, so it is readable on a page of either theme."""

from collections.abc import Iterator

from dev.bench.compare.plan import SYSTEMS, WORKLOADS
from dev.bench.compare.results import Results
from dev.bench.compare.tables import Row, number, values

PANELS = (
    Row("Produce", "produce-100"),
    Row("Consume", "consume"),
    Row("50 waiting clients", "clients"),
    Row("One record, until its ack", "latency", "p50_ms"),
    Row("Draining a queue, prefetch 1000", "queue"),
    Row("One job, end to end", "job", "p50_ms"),
    Row("Stall after a leader is killed", "failover", "stall_ms"),
    Row("Stall after a leader freezes", "frozen", "stall_ms"),
)
MARGIN, PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, LINE = 24, 400, 160, 170, 20
STYLE = """
text { font: 12px -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #1f2328 }
.title { font-size: 14px; font-weight: 600 } .note { fill: #59636e } .range { stroke: #1f2328 }
.card { fill: #fff; stroke: #d1d9e0 } .native { fill: #0969da } .listener { fill: #6cb6ff } .peer { fill: #9aa4af }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .note { fill: #9da7b3 } .range { stroke: #e6edf3 }
  .card { fill: #0d1117; stroke: #3d444d } .native { fill: #58a6ff } .listener { fill: #2a6bc0 } .peer { fill: #656c76 }
}
"""
CAPTION = (
    "Bars are medians; lines span the lowest and highest measurement. Three replicas, 100 B records, warm clusters.",
    "Three nodes and a Python client share the cores of one machine. With few cores, that favors quorumlog:",
    "its nodes use little more than one core each, while Kafka, RabbitMQ and NATS can use many.",
)


def chart(results: Results) -> str:
    body, y = [], MARGIN
    for pair in zip(PANELS[::2], PANELS[1::2], strict=True):
        for x, row in zip((MARGIN, PANEL_WIDTH + 2 * MARGIN), pair, strict=True):
            body += [f'<g transform="translate({x} {y})">', *_panel(results, row), "</g>"]
        y += 48 + LINE * max(len(WORKLOADS[row.workload].systems) for row in pair)
    for line in CAPTION:
        body.append(f'<text class="note" x="{MARGIN}" y="{y + 4}">{line}</text>')
        y += LINE
    width, height = 2 * PANEL_WIDTH + 3 * MARGIN, y + 4
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
        "<title>quorumlog, Kafka, RabbitMQ and NATS compared</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{width - 1}" height="{height - 1}" rx="8"/>',
    ]
    return "\n".join([*parts, *body, "</svg>\n"])


def _panel(results: Results, row: Row) -> Iterator[str]:
    unit = "records/s, higher is better" if row.higher_is_better else "ms, lower is better"
    yield f'<text y="12"><tspan class="title">{row.label}</tspan><tspan class="note" dx="10">{unit}</tspan></text>'
    found = values(results, row)
    for index, name in enumerate(WORKLOADS[row.workload].systems):
        system, y = SYSTEMS[name], 38 + index * LINE
        yield f'<text x="{LABEL_WIDTH - 10}" y="{y}" text-anchor="end">{system.label}</text>'
        if name not in found:
            why = "failed" if results.of(name, row.workload) else "not measured"
            yield f'<text class="note" x="{LABEL_WIDTH}" y="{y}">{why}</text>'
            continue
        scale = BAR_WIDTH / max(spread.high for spread in found.values())
        length, low, high = (max(1.0, scale * value) for value in found[name])
        kind = "native" if name == "quorumlog" else "listener" if system.ours else "peer"
        yield f'<rect class="{kind}" x="{LABEL_WIDTH}" y="{y - 11}" width="{length:.1f}" height="14" rx="2"/>'
        yield f'<path class="range" d="M{LABEL_WIDTH + low:.1f} {y - 7}v6m0 -3h{high - low:.1f}m0 -3v6"/>'
        yield f'<text x="{LABEL_WIDTH + high + 6:.1f}" y="{y}">{number(found[name].median)}</text>'
