"""Logs in a client whose protocol has only one field for a password or a token."""

from __future__ import annotations

from quorumlog.node.api.authentication import Done
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.config.settings import NodeConfig
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.oidc.formats import unverified_claims
from quorumlog.proto.scram import PASSWORD_BYTES_MAX


def log_in_with_secret(
    api: ClientApi, config: NodeConfig, context: RequestContext, user: str, secret: bytes, done: Done
) -> None:
    """`user` is ignored for a token. `done` may never be called if the client has left."""
    text, issuers = secret.decode(errors="replace").strip(), [one.issuer for one in config.issuers]
    issuer = unverified_claims(text).get("iss") if issuers else None

    def on_password_checked(result: RequestContext | pb.Error) -> None:
        if issuer and isinstance(result, pb.Error) and not result.retriable:
            api.tokens.log_in(context, text, done)  # refuses another issuer's token, with that reason
        else:
            done(result)

    if issuers and (issuer in issuers or len(secret) > PASSWORD_BYTES_MAX):
        api.tokens.log_in(context, text, done)
    else:
        api.logins.log_in(context, user, secret, on_password_checked)
