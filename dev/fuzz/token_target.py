"""What reads a token before anybody is logged in."""

from base64 import urlsafe_b64encode
from contextlib import suppress

from quorumlog.common.oidc.formats import issuer_problem, unverified_claims
from quorumlog.node.config.issuers import Issuer
from quorumlog.node.security.sasl import SaslInvalid, parse_bearer
from quorumlog.node.security.tokens import TokenInvalid, signing_keys, verified_claims


def token(data: bytes) -> None:
    """The input is an OAUTHBEARER message, a URL, and a token's parts on a line each. Its claims bring the keys."""
    with suppress(SaslInvalid):
        unverified_claims(parse_bearer(data)[1])
    issuer_problem(data.decode(errors="replace"))
    text = ".".join(urlsafe_b64encode(part).decode().rstrip("=") for part in data.split(b"\n"))
    with suppress(TokenInvalid):
        verified_claims(text, signing_keys(unverified_claims(text).values()), Issuer("i", ("a",)), 0)
