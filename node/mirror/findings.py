"""Findings about mirrors that do not protect their topics."""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from quorumlog.common.findings import finding
from quorumlog.common.mirrors.health import MAY_LACK_TOMBSTONES, NO_STANDBY, health_of, way_back
from quorumlog.node.metadata.topics import Topic
from quorumlog.proto import client_pb2 as pb


def mirror_findings(topics: Iterable[Topic], now_ms: int) -> Iterator[pb.Finding]:
    """One for each mirror and kind of trouble, however many topics it has."""
    found: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    states: defaultdict[str, set[str]] = defaultdict(set)
    for topic in topics:
        if (mirror := topic.mirror) is None:
            continue
        health = health_of(mirror, now_ms)
        states[mirror.name].add(health.state)
        if trouble := next((one.message for one in health.problems), health.warning):
            found[mirror.name, health.state].append(f"{topic.name}: {trouble}")
        if not mirror.promoted:
            found[mirror.name, "stalled"] += mirror.report.topics_not_copied
            found[mirror.name, "differs"] += [f"{topic.name}: {line}" for line in mirror.report.details.losses[:1]]
            if mirror.report.may_lack_tombstones:
                found[mirror.name, "differs"].append(f"{topic.name}: {MAY_LACK_TOMBSTONES}")
    # `mirror run` exits after the last promotion, so nothing watches the source of such a mirror.
    found.update({(name, "promoted"): [NO_STANDBY] for name in states if states[name] == {"promoted"}})
    for (name, state), lines in sorted(found.items()):
        if lines:
            status = f"see quorumlog mirror status {name}"
            lagging = f"look for an open transaction at the source, or split the topics among mirrors; {status}"
            yield finding(
                pb.PROBLEM if state == "stalled" else pb.WARNING,
                f"MIRROR_{state.upper()}",
                f"mirror {name}",
                min(lines) + (f" (and {len(lines) - 1} more)" if lines[1:] else ""),
                {"promoted": way_back(name), "diverged": way_back(name), "lagging": lagging}.get(state, status),
            )
