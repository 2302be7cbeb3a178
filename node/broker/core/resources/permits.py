"""The scope of a client's request. `api/permits.py` decides whether the request is still permitted."""

from typing import override

from quorumlog.node.containment import Owner
from quorumlog.proto.peer_pb2 import ForwardedPermit


class Permit(Owner):
    """The permission checks that a request has passed, joined with the request's owner.

    `refusal` says why the checks would fail now. It is cheap while permissions are unchanged.
    """

    name = "a request"
    is_permit = True
    owner: Owner

    @override
    def fail(self, error: Exception) -> None:
        self.owner.fail(error)

    def to_wire(self) -> ForwardedPermit:
        """The checks, for the leader of `__cluster` to repeat."""
        raise NotImplementedError
