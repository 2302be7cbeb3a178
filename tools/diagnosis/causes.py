"""Merges the findings of several nodes into one diagnosis per cause."""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Final

from quorumlog.common.findings import PEER_UNREACHABLE, About, finding, nodes_named
from quorumlog.core.status import finding_of
from quorumlog.proto import client_pb2 as pb

_GONE_FOR_GOOD: Final = (
    "only if permanently lost: quorumlog cluster recover --all, then quorumlog cluster drain and remove"
)


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A finding as `doctor` shows it. `address` and `stage` are set for what cannot be reached."""

    severity: str
    code: str
    subject: str
    node_ids: tuple[int, ...]
    message: str
    fix: str
    address: str = ""
    stage: str = ""
    related_codes: tuple[str, ...] = ()
    """The other codes of the findings that were merged into this one."""


def diagnosis(severity: str, code: str, about: About, message: str, fix: str) -> Diagnosis:
    """Like `finding`, for what the client finds by itself."""
    return diagnosis_of(finding(pb.Severity.Value(severity), code, about, message, fix))


def diagnosis_of(found: pb.Finding) -> Diagnosis:
    """A severity that is newer than this client counts as a problem."""
    result = Diagnosis(**asdict(finding_of(found)))
    return result if found.severity in pb.Severity.values() else replace(result, severity="PROBLEM")


def by_cause(unreachable: Mapping[int | str, Diagnosis], reported: Iterable[Diagnosis]) -> list[Diagnosis]:
    """Return one diagnosis for each cause.

    Args:
        unreachable: what does not answer, by node id or address.
        reported: the nodes' findings. One that is only about unreachable nodes counts as a consequence.
    """
    causes = {key: frozenset([key]) for key in unreachable}
    consequences: list[Diagnosis] = []
    others: dict[tuple[str, ...], list[Diagnosis]] = {}
    for one in dict.fromkeys(reported):
        if not one.node_ids or not unreachable.keys() >= set(one.node_ids):
            others.setdefault((one.severity, one.subject, one.fix), []).append(one)
            continue
        together = frozenset(key for node_id in one.node_ids for key in causes[node_id])
        causes.update(dict.fromkeys(together, together))
        if one.code != PEER_UNREACHABLE:  # which adds nothing to "does not answer"
            consequences.append(one)
    explained = []
    for together in dict.fromkeys(causes.values()):
        roots = [one for key, one in unreachable.items() if key in together]
        explained.append(_explained(roots, [one for one in consequences if one.node_ids[0] in together]))
    return [*explained, *map(_merged, others.values())]


def _explained(roots: list[Diagnosis], consequences: list[Diagnosis]) -> Diagnosis:
    """Merge what does not answer with what follows from it."""
    node_ids = tuple(sorted(node_id for root in roots for node_id in root.node_ids))
    fixes = [*(root.fix for root in roots), *([_GONE_FOR_GOOD] if consequences else [])]
    if consequences and all(root.stage in ("tls", "auth") for root in roots):
        fixes = [one.fix for one in consequences]  # the node runs, and its peers know best what is wrong
    return replace(
        _merged([*roots, *consequences]),
        subject=nodes_named(node_ids) if node_ids else roots[0].subject,
        node_ids=node_ids,
        fix=_joined(fixes),
        address=", ".join(root.address for root in roots),
        stage=", ".join(dict.fromkeys(root.stage for root in roots if root.stage)),
    )


def _merged(diagnoses: list[Diagnosis]) -> Diagnosis:
    """Return the first, with the messages and codes of all."""
    _, *related = dict.fromkeys(one.code for one in diagnoses)
    return replace(diagnoses[0], message=_joined(one.message for one in diagnoses), related_codes=tuple(related))


def _joined(parts: Iterable[str]) -> str:
    return "; ".join(dict.fromkeys(parts))
