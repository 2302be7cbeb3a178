"""A refused lookup is reported as the permission that the user's call needs."""

import pickle

import pytest

from quorumlog.common.acls import Acl, acl_to_wire, denied
from quorumlog.core.refusals import refusal_of
from quorumlog.errors import from_wire
from quorumlog.proto import client_pb2 as pb


@pytest.mark.parametrize("lookup", ["describe", "describe-configs"])
@pytest.mark.parametrize("group", [None, "my group"])
@pytest.mark.parametrize("denies", [[], [Acl("*", "all", "topic", deny=True)]])
def test_the_error_is_rewritten_from_its_fields_whatever_its_wording(lookup, group, denies):
    add, remove = [acl_to_wire(Acl("ann", lookup, "topic", "t"))], map(acl_to_wire, denies)
    denial = pb.Denial(principal="ann", operation=lookup, resource="t", add=add, remove=remove)
    new = denied("topic", denial)
    new.message = new.hint = "any wording"
    shared = pickle.loads(pickle.dumps(from_wire(new)))
    assert refusal_of("write", shared).operation == "write"
    error = refusal_of("read", shared, group)
    assert (error.operation, error.resource_type, error.resource) == ("read", "topic", "t")
    assert error.hint.endswith("acl add ann --operation read --topic t" + (" --group 'my group'" if group else ""))
