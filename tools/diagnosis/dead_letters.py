"""Findings about dead letters: a warning for new ones, and a note for those that are kept."""

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from quorumlog.common.text import first_few
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis
from quorumlog.tools.diagnosis.examine import Examination
from quorumlog.tools.diagnosis.queues import stats_by_queue

NEW_MS: Final = 3_600_000


def dead_letter_findings(found: Examination) -> Iterator[Diagnosis]:
    queues = stats_by_queue(found.answers.values())
    sources: dict[str, dict[str, int]] = defaultdict(dict)
    for name, stats in sorted(queues.items()):
        new = sum(one.new_dead for one in stats)
        if target := stats[0].dead_letters:
            sources[target][name] = new
        elif new:
            yield diagnosis(
                "WARNING",
                "NEW_DEAD_LETTERS",
                f"queue {stats[0].own_name or name}",
                f"new dead letters sent to its dead-letter exchange in the last hour: {new}",
                "read its consumers' logs; the header x-death of each letter has the reason",
            )
    for target, new_by_source in sources.items():
        yield from _held(target, queues.get(target, ()), new_by_source)


def _held(name: str, stats: Sequence[pb.QueueStats], new_by_source: Mapping[str, int]) -> Iterator[Diagnosis]:
    if not (held := sum(one.ready + one.leased + one.delayed for one in stats)):
        return
    # A source's count can be missing, as after a restore, so also go by the age of the letters.
    new = held if all(one.oldest_age_ms < NEW_MS for one in stats) else min(held, sum(new_by_source.values()))
    sources = [source for source, count in new_by_source.items() if count] or list(new_by_source)
    yield diagnosis(
        "WARNING" if new else "INFO",
        "NEW_DEAD_LETTERS" if new else "DEAD_LETTERS",
        f"queue {name}",
        f"dead letters of {first_few(sources)}: {held}" + (f", with {new} new in the last hour" if new else ""),
        f"see why with: quorumlog queue peek {shlex.quote(name)}; "
        f"fix the cause, then: quorumlog queue redrive {shlex.quote(sources[0])}",
    )
