"""The verifier, trusted keys, groups and the client's token sources, without a cluster or a provider."""

import json
import os
import random
import threading
import time
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.utils import base64url_encode

import quorumlog
from quorumlog.aio.credentials import TokenCredentials, credentials_of
from quorumlog.common.acls import acl_to_wire
from quorumlog.common.oidc.formats import unverified_claims
from quorumlog.common.oidc.provider import Provider, ProviderFailed
from quorumlog.node.api.authorization import Authorizer
from quorumlog.node.api.context import MemoryPool, RequestContext, RequestRejected
from quorumlog.node.api.tokens.logins import TokenLogins
from quorumlog.node.clock import ManualClock
from quorumlog.node.config.oidc import check_oidc_files, shared_settings
from quorumlog.node.errors import ConfigError
from quorumlog.node.security import tokens
from quorumlog.node.security.decisions import decide
from quorumlog.node.security.key_ring import TRUST_SECONDS, KeyRing
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.security.state import SecurityState
from quorumlog.node.security.token_users import TOKEN_USERS_MAX
from quorumlog.node.security.tokens import TokenInvalid, signing_keys
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.oidc import oidc_findings
from tests.node.security.oidc import CONFIG, ISSUER, Key, curve_key, forged
from tests.node.security.site import acl_of

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def key():
    return Key()


def verify(text, keys, config):
    return tokens.verify(text, keys, config.issuers[-1], config.oidc_clock_skew_seconds)


def test_tokens_of_each_algorithm_and_layout_are_accepted(key):
    curve = curve_key()
    keys = signing_keys([None, {"kty": "RSA", "n": "", "e": "!"}, key.jwk, curve.jwk])
    for text in key.sign(ISSUER, -10), key.sign(ISSUER, header={"alg": "PS256"}), curve.sign(ISSUER, aud=["quorumlog"]):
        assert verify(text, keys, CONFIG).principal == "oidc:ann"
    config = replace(CONFIG, oidc_token_types=("JWT",), oidc_groups_claim=("a.b", "c"), oidc_principal_claim="email")
    claims = {"a.b": {"c": ["shop", "Büro 1", "x" * 200]}, "email": "ann@x", "header": {"typ": None}, "typ": "Bearer"}
    token = verify(key.sign(ISSUER, **claims), keys, config)
    assert (token.principal, token.groups) == ("oidc:ann@x", {"shop", "Büro 1"})
    with pytest.raises(TokenInvalid, match="email"):
        verify(key.sign(ISSUER, **claims, email_verified=False), keys, config)


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"iss": ISSUER + "/"}, "issuer"),
        ({"aud": "quorumlog-console"}, "audience"),
        *(({claim: None}, claim) for claim in ("iss", "aud", "sub", "exp")),
        ({"seconds": -31}, "expired"),
        ({"exp": 10**400}, "expiry"),
        ({"nbf": 10**10}, "not yet"),
        ({"header": {"typ": "JWT"}}, "oidc_token_types"),
        ({"typ": "ID"}, "not an access token"),
        ({"token_use": "id"}, "not an access token"),
        ({"events": {"urn:logout": {}}}, "not an access token"),
        ({"header": {"alg": "RS512"}}, "algorithm"),
        ({"header": {"alg": "PS256"}}, "not that of its key"),
        ({"header": {"kid": "other"}}, "key 'other'"),
        ({"sub": "x" * 124}, "123 printable"),
        ({"sub": "a\nb"}, "printable"),
        ({"groups": [1]}, "oidc_groups_claim"),
        ({"_claim_names": {"groups": "src1"}}, "fewer groups"),
        ({"hasgroups": True}, "fewer groups"),
        ({"aud": {"quorumlog": 1}}, "audience"),
        ({"groups": ["x" * 100] * 100}, "longer"),
    ],
)
def test_a_token_is_refused_with_its_reason(key, changed, reason):
    with pytest.raises(TokenInvalid, match=reason):
        verify(key.sign(ISSUER, **changed), signing_keys([key.jwk | {"alg": "RS256"}]), CONFIG)


def test_only_a_strong_published_key_can_sign(key):
    good, header, own = key.sign(ISSUER), {"kid": key.jwk["kid"], "typ": "at+jwt"}, curve_key()
    claims = jwt.decode(good, options={"verify_signature": False})
    unsigned = jwt.encode(claims, None, "none", header)
    shared = jwt.encode(claims, jwt.Key.from_secret(key.jwk["n"]), headers=header)
    for text in unsigned, shared, forged(good), own.sign(ISSUER, header={"jwk": own.jwk}), "opaque", "\ud800":
        with pytest.raises(TokenInvalid):
            verify(text, signing_keys([key.jwk]), CONFIG)
    weak = Key(rsa.generate_private_key(65537, 1024))
    assert not signing_keys([weak.jwk, key.jwk | {"use": "enc"}, {"kty": "oct", "k": "AAAA"}])


def test_a_point_off_the_curve_does_not_spoil_the_other_keys():
    good = curve_key().jwk
    assert len(signing_keys([good | {"y": good["x"]}, good])) == 1


@pytest.mark.parametrize(
    ("encodings", "more"), [(("utf-16", "utf-8"), {}), (("utf-8", "utf-16-le"), {}), (("utf-8",) * 2, {"crit": ["x"]})]
)
def test_other_encodings_than_utf_8_and_unknown_critical_headers_are_refused(key, encodings, more):
    parts = {"alg": "RS256", "typ": "at+jwt", "x": 1} | more, unverified_claims(key.sign(ISSUER))
    signed = b".".join(map(base64url_encode, map(str.encode, map(json.dumps, parts), encodings, strict=False)))
    signature = base64url_encode(jwt.get_algorithm_by_name("RS256").sign(signed, key.private))
    with pytest.raises(TokenInvalid, match="JWT"):
        verify((signed + b"." + signature).decode(), signing_keys([key.jwk]), CONFIG)


def test_renewed_tokens_share_one_set_of_groups(key):
    old, new = (verify(key.sign(ISSUER, groups=["shop"], jti=one), signing_keys([key.jwk]), CONFIG) for one in "ab")
    assert old.groups is new.groups


def test_a_key_is_trusted_until_it_is_withdrawn_or_a_day_old():
    ring, first, second = KeyRing(clock := ManualClock(), 300), curve_key().jwk, curve_key().jwk
    ring.update(keys := signing_keys([first, second]))
    ring.update(signing_keys([second]), age_seconds=100)
    assert [ring.may_search(), ring.may_search()] == [True, False]
    for seconds, trusted in (TRUST_SECONDS - 101, [False, True]), (10, [False, False]):
        clock.advance(seconds)
        ring.drop_stale()
        assert [one.trusted for one in keys] == trusted
        assert ring.may_search()


@pytest.mark.parametrize("seed", range(5))
def test_recorded_and_live_groups_follow_a_model_through_snapshots(seed):
    rng, state, recorded, acls = random.Random(seed), SecurityState(), {}, set()
    users = ["oidc:ann", "oidc:bob"]

    def allowed(user, groups):
        return {acl.deny for acl in acls if acl.principal in (user, *(f"oidc-group:{one}" for one in groups))} == {
            False
        }

    for _ in range(150):
        user, groups, issued = rng.choice(users), set(rng.sample("abc", rng.randrange(3))), rng.randrange(50)
        if (draw := rng.random()) < 0.5:
            request = {"token_users": [pb.TokenUser(name=user, groups=groups, issued_ms=issued)]}
            if user not in recorded or (issued > recorded[user][1] and groups != recorded[user][0]):
                recorded[user] = groups, issued
        elif draw < 0.65:
            request, acls = {"delete_users": [user]}, {acl for acl in acls if acl.principal != user}
            recorded.pop(user, None)
        else:
            acl = acl_of(rng.choice([user, "oidc-group:a", "oidc-group:b"]), rng.choice(["read topic", "!read topic"]))
            request, acls = {"remove_acls" if acl in acls else "add_acls": [acl_to_wire(acl)]}, acls ^ {acl}
        if (change := decide(state, pb.AlterSecurityRequest(**request))).version != state.version:
            state.apply(change)
        if state.version and rng.random() < 0.2:
            stored, state = state.stored(), SecurityState()
            state.restore(stored)
        for one in users:
            for principal, own in (one, recorded.get(one, [()])[0]), (TokenPrincipal(one, groups), groups):
                assert state.policy.allows(principal, "read", "topic", "t") == allowed(one, own)


def test_a_full_table_refuses_new_users_but_updates_known_ones():
    state, users = SecurityState(), [pb.TokenUser(name=f"oidc:{n}", groups=["a"]) for n in range(TOKEN_USERS_MAX)]
    state.apply(decide(state, pb.AlterSecurityRequest(token_users=users)))
    assert decide(state, pb.AlterSecurityRequest(token_users=[{"name": "oidc:new"}])).code == pb.LIMIT_EXCEEDED
    assert decide(state, pb.AlterSecurityRequest(token_users=[{"name": "oidc:0", "issued_ms": 1}])).version == 2


@pytest.mark.parametrize("name", ["oidc:ann", "oidc-group:admins", "oidc-k8s:ann", "oidc-k8s-group:shop"])
def test_a_token_principal_is_neither_the_last_administrator_nor_a_certificates_name(name):
    request = pb.AlterSecurityRequest(add_acls=[acl_to_wire(acl_of(name, "all cluster"))], enabled=True)
    assert decide(SecurityState(), request, certificates=True).code == pb.INVALID_REQUEST
    access = Authorizer()
    access.takes_tokens = True
    with pytest.raises(RequestRejected, match="reserved"):
        access.check(RequestContext("grpc", name), "produce")


@pytest.mark.parametrize(
    ("changed", "named"),
    [
        ({"oidc_audience": ""}, "oidc_audience"),
        ({"oidc_issuer": "http://login.invalid"}, "https"),
        ({"oidc_issuer": ISSUER + "/.well-known/openid-configuration"}, "leave out"),
        ({"console_oidc_client_id": "console"}, "console_url"),
        ({"console_oidc_client_id": "quorumlog", "console_url": ISSUER}, "ID tokens"),
        ({"oidc_ca_file": Path(os.devnull)}, "PEM"),
    ],
)
def test_unusable_settings_are_refused(changed, named):
    with pytest.raises(ConfigError, match=named):
        check_oidc_files(replace(CONFIG, **changed))


def test_logins_with_one_token_share_its_check_and_those_who_have_left_are_not_logged_in(key):
    logins, checks, results = TokenLogins(SimpleNamespace(broker=None), Authorizer()), [], []
    logins.enable(SimpleNamespace(clock=ManualClock(), verify=lambda _, done: checks.append(done)))
    text, callers = key.sign(ISSUER), [MemoryPool(1 << 20).open("") for _ in range(3)]
    for caller in callers:
        logins.log_in(RequestContext("grpc", reservation=caller), text, results.append)
    callers[0].close()
    (finish,) = checks
    finish(verify(text, signing_keys([key.jwk]), CONFIG))
    assert [result.reservation for result in results] == callers[1:]


def test_doctor_names_the_settings_that_differ():
    settings = [shared_settings(CONFIG), shared_settings(replace(CONFIG, oidc_audience="other")), {}]
    answers = [pb.StatusResponse(node_id=at, oidc_settings=one) for at, one in enumerate(settings, 1)]
    assert [one.message.split()[0] for one in oidc_findings(answers)] == ["oidc_audience", "oidc_issuer"]


@pytest.mark.parametrize(
    ("status", "body", "reason"),
    [(302, {}, "302"), (200, [], "JSON"), (200, {"issuer": "x"}, "calls itself"), (200, [0] * 400_000, "more than")],
)
def test_a_wrong_answer_of_the_provider_is_explained(status, body, reason):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.wfile.write(f"HTTP/1.0 {status} X\r\nLocation: /\r\n\r\n{json.dumps(body)}".encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.handle_request)).start()
        with pytest.raises(ProviderFailed, match=reason):
            Provider(f"http://127.0.0.1:{server.server_port}").keys()
        thread.join()


def test_the_client_plans_its_renewal_and_guards_its_token(key, tmp_path, monkeypatch):
    for ahead in 0, 50_000:  # of the provider's clock
        login = TokenCredentials(key.sign(ISSUER, 10_000 + ahead, iat=time.time() + ahead))
        assert login.seconds_to_renewal == pytest.approx(8000, abs=200)
    with pytest.raises(quorumlog.InvalidRequest, match="token would travel"):
        login.check_plain_text("node.invalid:1")
    (path := tmp_path / "token").write_text(f"{login.token}\r\n", "utf-16")
    monkeypatch.setenv("QUORUMLOG_CLIENT_TOKEN_FILE", str(path))
    assert credentials_of(None, None, None, False, None).source() == login.token
    assert credentials_of("another-cluster.invalid:1", None, None, False, None) is None
    for user, token in (None, "a\r\nheader: 1"), (None, ""), ("ann", login.token):
        with pytest.raises(quorumlog.InvalidRequest):
            credentials_of(None, user, None, False, token)
