"""Walks the chains of an archive, counts what they hold, and names each damaged or missing file. Functions block.

A chain is the sequence of one partition's files. Each is named by the offset at which the one before it ends.
"""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.archive.chain import Chain
from quorumlog.archive.footer import Footer
from quorumlog.archive.reading import ArchiveFile
from quorumlog.errors import ArchiveDamaged

PARALLEL_READS: Final = 8
FILES_AT_ONCE: Final = 256
"""How many opened files are in memory at a time."""


@dataclass(slots=True)
class ChainSurvey:
    """The files of one partition. The counts leave out those whose footer is damaged."""

    chain: Chain
    oldest: Footer | None = None
    newest: Footer | None = None
    files: int = 0
    verified_files: int = 0
    """Those that were read in full. Of the others, only the footer was."""
    records: int = 0
    size_bytes: int = 0
    gaps: list[range] = field(default_factory=list)
    """The lost offsets that an operator has accepted."""
    damage: list[ArchiveDamaged] = field(default_factory=list)


class Surveyor:
    """Reads the footer of every file. It also verifies whole files, up to `verify_bytes` over all chains."""

    def __init__(self, verify_bytes: float) -> None:
        self._verify_bytes_left = verify_bytes

    def survey(self, chain: Chain) -> ChainSurvey:
        """Walk one chain. Raises what the store raises."""
        survey = ChainSurvey(chain)
        listing = chain.listing()
        expected: int | None = listing.first  # the next file's name; None after a file whose end is unknown
        for name_offset, file in _opened(chain, listing.files):
            if expected is not None and expected != name_offset:
                _check_present(survey, expected)
            expected = None
            if isinstance(file, ArchiveDamaged):
                survey.damage.append(file)
            elif file is not None:  # otherwise it has expired since the listing
                self._count(survey, file)
                expected = file.footer.end
        if listing.first and not listing.files:  # an expiry mark names the oldest file, but none is listed
            _check_present(survey, listing.first)
        return survey

    def _count(self, survey: ChainSurvey, file: ArchiveFile) -> None:
        survey.oldest = survey.oldest or file.footer
        survey.newest = file.footer
        survey.files += 1
        survey.records += file.footer.records
        survey.size_bytes += file.size_bytes
        if file.footer.gap:
            survey.gaps.append(file.footer.gap)
        if file.size_bytes <= self._verify_bytes_left:
            self._verify_bytes_left -= file.size_bytes
            survey.verified_files += 1
            try:
                for number in range(len(file.footer.row_groups)):
                    file.read_row_group(number)
            except ArchiveDamaged as error:
                survey.damage.append(error)


def _check_present(survey: ChainSurvey, name_offset: int) -> None:
    """Record a file that the listing lacks as missing, unless a running archiver has just written or expired it."""
    try:
        survey.chain.follow(name_offset)
    except ArchiveDamaged as error:
        survey.damage.append(error)


def _opened(chain: Chain, name_offsets: list[int]) -> Iterator[tuple[int, ArchiveFile | ArchiveDamaged | None]]:
    """Yield each name in order, with its file, the damage that was found, or None if the file is gone."""
    with ThreadPoolExecutor(PARALLEL_READS) as pool:
        for first in range(0, len(name_offsets), FILES_AT_ONCE):
            part = name_offsets[first : first + FILES_AT_ONCE]
            yield from zip(part, pool.map(partial(_open, chain), part), strict=True)


def _open(chain: Chain, name_offset: int) -> ArchiveFile | ArchiveDamaged | None:
    try:
        return chain.open(name_offset)
    except ArchiveDamaged as error:
        return error
