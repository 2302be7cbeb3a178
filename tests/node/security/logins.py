"""Tries a login on each listener."""

import grpc

from tests.console.web import Http, console_address


def ports(site, login=None):
    """Yield an HTTP client for the console, then one for the management API, each with a request to try there."""
    yield Http(console_address(site, 1), login), "GET /api/topics"
    yield Http(console_address(site, 1, "management_address"), login), "GET /api/whoami"


def is_accepted(site, token):
    """The answer of `WhoAmI` to a login with this token; None if the call fails."""
    try:
        return site.rpc("WhoAmI", token)
    except grpc.RpcError:
        return None
