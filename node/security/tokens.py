"""Verifies the provider's tokens with PyJWT, without IO. No error quotes a token."""

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import jwt
from jwt.utils import base64url_decode

from quorumlog.common.acls import USER_CHARACTERS_MAX, is_name
from quorumlog.common.oidc.formats import TOKEN_BYTES_MAX, time_claim, unverified_claims
from quorumlog.common.oidc.names import group_principal
from quorumlog.common.text import printable
from quorumlog.node.config.issuers import Issuer
from quorumlog.node.security.principals import DISPLAY_NAME_CHARACTERS_MAX, SigningKey, Token

ALGORITHMS: Final = ("RS256", "PS256", "ES256")
RSA_BITS_MIN: Final = 2048
ASSUMED_LIFETIME_SECONDS: Final = 24 * 3600
"""The assumed lifetime of a token that does not say when it was issued."""
_CHECKED_AFTER_SIGNATURE: Final = (jwt.ExpiredSignatureError, jwt.ImmatureSignatureError)
_OTHER_KINDS: Final = ("id", "refresh", "offline", "logout")
_SCOPE_CLAIMS: Final = ("scope", "scp")
"""These separate their values by spaces. In other claims, a space is part of a group's name."""


class TokenInvalid(ValueError):
    """A token was refused. The message gives the reason."""

    signed_claims: dict[str, Any] | None = None
    """Set if the signature is right, so that they can be believed."""


class TokenExpired(TokenInvalid):
    """The token has expired. A newer one from the same source may work."""


class KeyUnknown(TokenInvalid):
    """The token's signing key is unknown. The provider may have a new key."""

    def __init__(self, key_id: str | None) -> None:
        super().__init__(f"its key {key_id!r:.80} is not among the provider's usable signing keys")
        self.key_id = key_id


def signing_keys(published: Iterable[Any]) -> list[SigningKey]:
    """The usable keys of a JWK set. Providers also publish keys for encryption and for other algorithms."""
    keys = []
    for jwk in published:
        match jwk:
            case {"kty": "RSA", "n": str(n), "e": str(e)}:
                public = {"kty": "RSA", "n": n, "e": e}
                possible = ["RS256", "PS256"]
            case {"kty": "EC", "crv": "P-256", "x": str(x), "y": str(y)}:
                public = {"kty": "EC", "crv": "P-256", "x": x, "y": y}
                possible = ["ES256"]
            case _:
                continue
        algorithms = tuple(one for one in possible if jwk.get("alg", one) == one)
        if algorithms and jwk.get("use", "sig") == "sig" and isinstance(jwk.get("kid"), str | None):
            with suppress(jwt.PyJWTError):
                key = jwt.PyJWK(public).key
                if public["kty"] == "EC" or key.key_size >= RSA_BITS_MIN:
                    keys.append(SigningKey(jwk.get("kid"), algorithms, key))
    return keys


def verify(text: str, keys: Sequence[SigningKey], issuer: Issuer, skew_seconds: float) -> Token:
    """Check an access token against an issuer and its keys. Raises TokenInvalid."""
    claims, key = verified_claims(text, keys, issuer, skew_seconds)
    kind = str(_header(text).get("typ", "JWT"))
    if _media_type(kind) not in map(_media_type, issuer.token_types):
        raise TokenInvalid(f"its type is {kind!r:.40}, which is not in oidc_token_types or its issuer's token_types")
    _refuse_other_kinds(claims)
    if (expires_at := time_claim(claims, "exp")) is None:
        raise TokenInvalid("its expiry is not a time in seconds")
    principal = _principal(claims, issuer)
    named = (name for path in issuer.groups_claims for name in _groups(claims, path))
    groups = frozenset(one for one in named if is_name(group_principal(principal, one), USER_CHARACTERS_MAX))
    issued_at = time_claim(claims, "iat") or expires_at - ASSUMED_LIFETIME_SECONDS
    name = _display_name(claims, issuer)
    return Token(principal, _interned(groups), issued_at, expires_at, expires_at + skew_seconds, key, name)


def verified_claims(
    text: str, keys: Sequence[SigningKey], issuer: Issuer, skew_seconds: float
) -> tuple[dict[str, Any], SigningKey]:
    """Check the signature, issuer, audience and times of an access token or ID token. Raises TokenInvalid."""
    header = _header(text)
    claimed = unverified_claims(text)
    algorithm = header.get("alg")
    key_id = header.get("kid")
    # These two come first, so that a foreign token gets its real reason and causes no request to the provider.
    if algorithm not in ALGORITHMS:
        raise TokenInvalid(f"its algorithm is {algorithm!r:.40}, not one of {', '.join(ALGORITHMS)}")
    if claimed.get("iss") != issuer.issuer:
        raise TokenInvalid(f"its issuer is {claimed.get('iss')!r:.150}, not {issuer.issuer!r}")
    if not (named := [key for key in keys if key_id in (None, key.key_id)]):
        raise KeyUnknown(key_id)
    if not (fitting := [key for key in named if algorithm in key.algorithms]):
        raise TokenInvalid(f"its algorithm {algorithm} is not that of its key")
    for key in fitting:
        try:
            claims = jwt.decode(
                text,
                jwt.Key.load(key.public_key, algorithm),
                key.algorithms,
                options={"require": ["iss", issuer.audience_claim, "sub", "exp"], "verify_aud": False},
                issuer=issuer.issuer,
                leeway=skew_seconds,
            )
        except jwt.InvalidSignatureError:
            continue
        except jwt.PyJWTError as error:
            invalid = _explained(error, claimed)
            invalid.signed_claims = claimed if isinstance(error, _CHECKED_AFTER_SIGNATURE) else None
            raise invalid from None
        _check_audience(claims, issuer)
        return claims, key
    raise TokenInvalid("its signature is wrong")


def _check_audience(claims: dict[str, Any], issuer: Issuer) -> None:
    given = claims[issuer.audience_claim]
    names = given if isinstance(given, list) else [given]
    if not (all(isinstance(one, str) for one in names) and any(one in issuer.audiences for one in names)):
        invalid = TokenInvalid(f"its audience is {given!r:.150}, not {' or '.join(map(repr, issuer.audiences))}")
        invalid.signed_claims = claims
        raise invalid


def refused_principal(error: BaseException, issuer: Issuer) -> str:
    """The user of a token that `verify` has refused. Empty if anybody could have written the name."""
    if isinstance(error, TokenInvalid) and error.signed_claims is not None:
        with suppress(TokenInvalid):
            return _principal(error.signed_claims, issuer)
    return ""


def _header(text: str) -> dict[str, Any]:
    if len(text) > TOKEN_BYTES_MAX:
        raise TokenInvalid(f"it is longer than {TOKEN_BYTES_MAX} bytes; have the provider put fewer groups into it")
    try:
        for part in text.split(".")[:2]:  # PyJWT also takes UTF-16 and UTF-32, which RFC 8725 forbids
            json.loads(base64url_decode(part).decode())
        return jwt.get_unverified_header(text)
    except jwt.PyJWTError, ValueError, RecursionError:
        raise TokenInvalid("it is not a signed JWT; have the provider issue access tokens in that format") from None


def _explained(error: jwt.PyJWTError, claims: dict[str, Any]) -> TokenInvalid:
    match error:
        case jwt.ExpiredSignatureError():
            return TokenExpired(f"it has expired (subject {claims['sub']!r:.130})")
        case jwt.ImmatureSignatureError():
            return TokenInvalid("it is not yet valid; compare the clocks of the node and the provider")
        case jwt.MissingRequiredClaimError(claim="aud") if "token_use" in claims:
            return TokenInvalid("it lacks the claim 'aud'; for Cognito, use oidc_issuers with an audience_claim")
        case jwt.MissingRequiredClaimError():
            return TokenInvalid(f"it lacks the claim {error.claim!r}")
        case _:
            return TokenInvalid(f"it is malformed: {str(error)!r:.100}")


def _media_type(name: str) -> str:
    return name.lower().removeprefix("application/")


def _refuse_other_kinds(claims: dict[str, Any]) -> None:
    """Many providers give all their tokens the type JWT, and tell them apart by a claim."""
    for claim in ("typ", "token_use"):
        if str(claims.get(claim)).lower() in _OTHER_KINDS:
            raise TokenInvalid(f"it is not an access token: its claim {claim!r} is {claims[claim]!r}")
    if isinstance(claims.get("events"), dict):
        raise TokenInvalid("it is not an access token: its claim 'events' marks a logout or security event")


@lru_cache(1024)
def _interned(groups: frozenset[str]) -> frozenset[str]:
    """Cached decisions keep their groups alive, and would otherwise hold a copy for each renewal."""
    return groups


def _principal(claims: dict[str, Any], issuer: Issuer) -> str:
    claim = issuer.principal_claim
    prefix = f"{issuer.prefix}:"
    name = claims.get(claim)
    limit = USER_CHARACTERS_MAX - len(prefix)
    if not isinstance(name, str) or not is_name(name, limit):
        raise TokenInvalid(f"its claim {claim!r} (oidc_principal_claim) is not 1 to {limit} printable characters")
    if claim == "email" and claims.get("email_verified") in (False, "false"):
        raise TokenInvalid("the provider has not verified its email address")
    return prefix + name


def _display_name(claims: dict[str, Any], issuer: Issuer) -> str:
    names = (name.strip() for claim in issuer.name_claims if isinstance(name := claims.get(claim), str))
    return printable(next(filter(None, names), ""))[:DISPLAY_NAME_CHARACTERS_MAX]


def _groups(claims: dict[str, Any], path: Sequence[str]) -> list[str]:
    """A claim that cannot be read is an error: skipping it would also skip the ACLs that deny its groups."""
    if not path:
        return []
    linked = isinstance(elsewhere := claims.get("_claim_names"), dict) and path[0] in elsewhere
    if linked or (path[0] == "groups" and "groups" not in claims and claims.get("hasgroups")):  # Entra ID's two ways
        raise TokenInvalid("it only links to its groups; have the provider put fewer groups into it")
    found: Any = claims
    for step in path:
        found = found.get(step) if isinstance(found, dict) else False
        if found is None:
            return []
    names = found if isinstance(found, list) else [found]
    if not all(isinstance(name, str) for name in names):
        raise TokenInvalid(f"its claim {'.'.join(path)!r} (oidc_groups_claim) is not a list of names")
    return found.split() if path[-1] in _SCOPE_CLAIMS and isinstance(found, str) else names
