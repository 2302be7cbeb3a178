"""Nodes whose settings for single sign-on differ, so that a token works on only some of them."""

from collections.abc import Collection, Iterator

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.causes import Diagnosis, diagnosis


def oidc_findings(answers: Collection[pb.StatusResponse]) -> Iterator[Diagnosis]:
    for name in sorted({name for answer in answers for name in answer.oidc_settings}):
        compared = [one for one in answers if one.oidc_settings or name == "oidc_issuer"]
        values = {one.node_id: one.oidc_settings.get(name, "not set") for one in compared}
        if len(set(values.values())) > 1:
            shown = ", ".join(f"{value} on node {node_id}" for node_id, value in sorted(values.items()))
            yield diagnosis(
                "PROBLEM",
                "OIDC_SETTINGS_DIFFER",
                "single sign-on",
                f"{name} differs: {shown}",
                "use one value on all nodes",
            )
