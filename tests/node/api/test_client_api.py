"""No API method reaches its handler unless the node is ready and the caller authorized."""

import inspect
from unittest.mock import Mock

import pytest

from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext, RequestRejected
from quorumlog.proto import client_pb2 as pb
from tests.node.listeners.grpc.calls import Host

NOT_OPERATIONS = {"authorize", "admit", "working", "serving", "when_current", "counted", "count_bug"}


@pytest.mark.parametrize(
    ("principal", "state", "code"),
    [
        (None, {}, pb.NOT_AUTHORIZED),
        ("app", {"starting": True}, pb.STARTING),
        ("app", {"broker": None}, pb.NOT_FOUNDED),
        ("app", {"expelled": "node 1 was removed"}, pb.NOT_A_MEMBER),
    ],
)
def test_every_operation_is_guarded(principal, state, code):
    host = Host()
    vars(host).update(state)
    api = ClientApi(host, authorizer=Authorizer(allow_anonymous=False))
    for name, method in inspect.getmembers(api, inspect.ismethod):
        if not name.startswith("_") and name not in NOT_OPERATIONS:
            others = [Mock()] * (len(inspect.getfullargspec(method).args) - 2)
            with pytest.raises(RequestRejected) as rejected:
                method(RequestContext("test", principal), *others)
            assert rejected.value.error.code == code, name
