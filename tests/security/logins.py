"""Tries a login on each listener."""

import grpc

from tests.console.web import Http, console_address


def ports(site, login=None):
    """The console and the management API, each with a request."""
    yield Http(console_address(site, 1), login), "GET /api/topics"
    yield Http(console_address(site, 1, "management_address"), login), "GET /api/whoami"


def is_accepted(site, token):
    try:
        return site.rpc("WhoAmI", token)
    except grpc.RpcError:
        return None
