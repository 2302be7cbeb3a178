"""Findings about mirrors that do not protect their topics."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.mirrors.health import health_of, way_back


def mirror_findings(topics: Iterable[Topic], now_ms: int) -> Iterator[pb.Finding]:
    """One for each mirror and kind of trouble, however many topics it has."""
    found: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    for topic in topics:
        if (mirror := topic.mirror) is None:
            continue
        health = health_of(mirror, now_ms)
        found[mirror.name, health.state] += [f"{topic.name}: {line}" for line in health.problems[:1]]
        if not mirror.promoted:
            found[mirror.name, "stalled"] += mirror.report.topics_not_copied
            found[mirror.name, "differs"] += [f"{topic.name}: {line}" for line in mirror.report.details.losses[:1]]
    for (name, state), lines in sorted(found.items()):
        if lines:
            status = f"see quorumlog mirror status {name}"
            lagging = f"look for an open transaction at the source, or split the topics among mirrors; {status}"
            yield pb.Finding(
                severity=pb.PROBLEM if state == "stalled" else pb.WARNING,
                subject=f"mirror {name}",
                message=min(lines) + (f" (and {len(lines) - 1} more)" if lines[1:] else ""),
                fix={"diverged": way_back(name), "lagging": lagging}.get(state, status),
            )
