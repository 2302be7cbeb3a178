"""One node and a real provider: refusals, expiry and renewal on each listener, stored groups, outages and a browser."""

import asyncio
import json
import os
import queue
import time
from contextlib import closing, contextmanager, suppress
from urllib.parse import parse_qs, urlsplit

import aiokafka
import grpc
import pytest
from aiokafka.abc import AbstractTokenProvider
from pika.exceptions import ChannelClosedByBroker, ConnectionClosedByBroker, ProbableAuthenticationError

import quorumlog
from quorumlog.proto import client_pb2 as pb
from tests.console.web import Http, chromium, console_address
from tests.harness.cluster import Cluster
from tests.harness.forking import run_cli
from tests.harness.node import CHANNEL_OPTIONS
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.wire import Wire
from tests.node.mqtt.clients import Device
from tests.node.security.logins import is_accepted, ports
from tests.node.security.oidc import HOST, SECRET, Key, TokenSite, forged, running_provider, sasl
from tests.node.security.site import PASSWORD, acl_of

pytestmark = [pytest.mark.slow, pytest.mark.processes]
SHORT = 5


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    (secret := tmp_path_factory.mktemp("sign-on") / "secret").write_text(f"\ufeff{SECRET}\r\n")
    with running_provider() as provider:
        site = TokenSite(provider, oidc_clock_skew_seconds=0, oidc_keys_refresh_seconds=1)
        site.secret, site.url = str(secret), f"http://{console_address(site, 1)}".replace("localhost", "127.0.0.1")
        console = {"console_oidc_client_id": "console", "console_oidc_client_secret_file": site.secret}
        site.node(1).configure(**site.oidc, **console, console_url=site.url)
        provider.change(redirect=f"{site.url}/login/oidc/callback")
        with site:
            site.group("all topic", "all group", "all exchange", name="shop")
            yield site
            assert "eyJ" not in site.logs()  # how every token begins


@pytest.fixture
def provider(site):
    yield site.provider
    site.provider.change(seconds=600, groups=["shop"], down=False)


def error_of(failed):
    return pb.Error.FromString(dict(failed.value.trailing_metadata())["quorumlog-error-bin"])


@contextmanager
def stream(site, name, token, *requests, channel=None):
    waiting = queue.SimpleQueue()
    for one in requests:
        waiting.put(one)
    try:
        yield site.invoke(name, token, iter(waiting.get, None), channel=channel)
    finally:
        waiting.put(None)


def test_every_listener_takes_a_token_of_nearly_12_kib(site, provider):
    provider.change(groups=["shop", *(f"{n:035}" for n in range(225))])
    token = provider.credentials()
    assert 12_000 < len(token) <= 12 << 10
    with quorumlog.connect(site.bootstrap, token=token) as client, client.producer() as producer:
        assert producer.send(site.topic(), b"v").result(WAIT).offset == 0
    with site.kafka_login(token) as wire, site.amqp(token) as connection:
        assert wire.call("Metadata", 12, topics=None)["topics"]
        assert connection.channel().queue_declare(fresh())
    for http, request in ports(site, f"anyone:{token}"):
        http(request)
        answer = http(request, headers={"Authorization": f"Bearer {token}"})
    assert answer["name"] == "oidc:billing"


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"iss": "urn:other"}, "issuer"),
        ({"aud": "other"}, "audience"),
        ({"header": {"alg": "RS512"}}, "algorithm"),
        ({"seconds": -1}, "expired"),
        ({"nbf": 10**10}, "not yet valid"),
    ],
)
def test_every_listener_refuses_a_wrong_token_and_logs_why(site, provider, changed, reason):
    token, before = provider.sign(groups=["shop"], **changed), len(site.logs())
    time.sleep(0.5)  # the log takes 20 refusals a second
    with pytest.raises(quorumlog.AuthenticationFailed, match=reason):
        quorumlog.connect(site.bootstrap, token=token)
    with Wire(site.addresses[1]) as wire:
        assert json.loads(bytes(sasl(wire, token)["auth_bytes"])) == {"status": "invalid_token"}
        assert reason in wire.call("SaslAuthenticate", 2, auth_bytes=b"\x01")["error_message"]
        assert wire.is_closed()
    with pytest.raises(ProbableAuthenticationError, match=reason):
        site.amqp(token)
    for http, request in ports(site):
        assert reason in str(http(request, status=401, headers={"Authorization": f"Bearer {token}"}))
    lines = [line for line in site.logs()[before:].splitlines() if '"login_failed"' in line and reason in line]
    assert len({json.loads(line[line.index("{") :])["listener"] for line in lines}) == 5


@pytest.mark.parametrize("changed", [{"aud": "other"}, {"seconds": -1}])
def test_every_listener_counts_a_refused_token_under_the_user_that_the_provider_signed(site, provider, changed):
    token = provider.sign(sub=(user := fresh("user")), **changed)
    assert not is_accepted(site, token)
    assert not is_accepted(site, forged(token))
    for acknowledges in (True, False):
        with Wire(site.addresses[1]) as wire:
            sasl(wire, token)
            if acknowledges:
                wire.call("SaslAuthenticate", 2, auth_bytes=b"\x01")
    with pytest.raises(ProbableAuthenticationError):
        site.amqp(token)
    for http, request in ports(site):
        http(request, status=401, headers={"Authorization": f"Bearer {token}"})
    refusals = site.rpc("Status", "admin").refusals
    counts = {one.protocol: one.count for one in refusals if one.user == f"oidc:{user}"}
    assert counts == {"grpc": 1, "kafka": 2, "amqp": 1, "console": 1, "management": 1}
    assert "eyJ" not in str(refusals)


def test_expiry_ends_idle_streams_unless_their_own_connection_renews(site, provider):
    topic, jobs = site.topic(), site.native.queues.create(fresh()).name
    site.send(topic, [b"first"])
    site.send(jobs, [b"job"])
    old, new = (provider.sign(groups=["shop"], seconds=seconds) for seconds in (SHORT, 600))
    subscribe = {"open": {"partitions": [{"topic": topic}], "credit_bytes": 1 << 20}}
    with (
        grpc.insecure_channel(site.bootstrap, CHANNEL_OPTIONS) as other,
        stream(site, "Subscribe", old, subscribe) as renewed,
        stream(site, "Subscribe", old, subscribe, channel=other) as copied,
        stream(site, "Produce", old, channel=other) as producing,
        site.kafka_login(old) as expiring,
        site.kafka_login(old) as late,
    ):
        channel = site.amqp(old).channel()
        assert channel.basic_get(jobs)[2] == b"job"
        assert all(next(one).partitions for one in (renewed, copied))
        site.rpc("RenewLogin", new, old_token=old)
        assert next(copied).error.code == pb.TOKEN_EXPIRED
        with pytest.raises(grpc.RpcError) as failed:
            next(producing)
        assert error_of(failed).code == pb.TOKEN_EXPIRED
        with pytest.raises(ConnectionClosedByBroker, match="expired"):
            channel.connection.sleep(WAIT)
        expiring.send("Metadata", 12)
        assert expiring.is_closed()
        sasl(late, new)
        assert late.call("Metadata", 12)["brokers"]
        site.send(topic, [b"second"])
        assert next(renewed).partitions
        assert not is_accepted(site, old)
        with pytest.raises(grpc.RpcError, match="keep the user"):
            site.rpc("RenewLogin", provider.sign(sub="bob"), old_token=new)
        site.rpc("RenewLogin", provider.sign(), old_token=new)
        assert next(renewed).error.code == pb.NOT_AUTHORIZED
    with site.amqp(new) as connection:
        channel = connection.channel()
        assert until(lambda: channel.basic_get(jobs)[2]) == b"job"


def test_a_device_logs_in_with_a_token_and_gets_its_own_topics(site, provider):
    def device(token):
        (made := Device()).username_pw_set("ignored", token)
        return made.open(site.mqtt_addresses[0])

    token = provider.sign(sub="d7", groups=[site.group("all mqtt-topic devices/{user}/#")])
    with device(token) as own, device(forged(token)) as stranger:
        assert [own.listen(f"devices/oidc:{name}/#").is_failure for name in ("d7", "d8")] == [False, True]
        assert stranger.connack_reason == "Bad user name or password"


def test_a_renewal_replaces_the_groups_and_keeps_the_user(site, provider):
    member, former, other = provider.sign(groups=["shop"]), provider.sign(), provider.sign(sub="bob")
    publishing, consuming = (connection := site.amqp(member)).channel(), connection.channel()
    publishing.confirm_delivery()
    publishing.queue_declare(name := fresh(), durable=True)
    publishing.basic_publish("", name, b"v")
    consuming.basic_consume(name, lambda *_: None)
    connection.update_secret(former, "renewal")
    with pytest.raises(ChannelClosedByBroker, match="403"):
        publishing.basic_publish("", name, b"v")

    def consumer_has_ended():
        with suppress(ChannelClosedByBroker):
            connection.process_data_events()
        return consuming.is_closed

    until(consumer_has_ended)
    with pytest.raises(ConnectionClosedByBroker, match="keep the user"):
        connection.update_secret(other, "renewal")
    with site.kafka_login(member) as wire:
        assert wire.call("Metadata", 12, topics=None)["topics"]
        assert sasl(wire, former, acting="ann")["session_lifetime_ms"]
        assert not wire.call("Metadata", 12, topics=None)["topics"]
        assert sasl(wire, other)["auth_bytes"]
    with site.kafka_login(member) as wire, Wire(site.addresses[1]) as second:
        assert wire.call("SaslHandshake", 1, mechanism="PLAIN")["error_code"]
        assert sasl(second, member, acting="admin")["auth_bytes"]


def test_routes_and_schedules_lose_a_group_at_a_login_after_its_tokens_have_expired(site, provider, tmp_path):
    topic, name, seeing = site.topic(), fresh(), site.group("describe topic")
    tokens = {user: provider.sign(sub=user, groups=["shop"], seconds=SHORT) for user in ("binds", "plans", "queues")}
    with site.amqp(tokens["binds"]) as connection:
        (channel := connection.channel()).queue_declare(name, durable=True)
        channel.queue_bind(name, "amq.direct")
    with quorumlog.connect(site.bootstrap, token=tokens["plans"]) as client:
        client.schedules.put("often", topic, b"v", cron="* * * * * *")
    with quorumlog.connect(site.bootstrap, token=tokens["queues"]) as client:
        client.queues.create(fresh(), topic=topic)
    assert site.native.users.list() == ["admin", "oidc:binds", "oidc:plans", "oidc:queues"]

    def suspended():
        end = site.native.offsets(topic, at="latest")
        time.sleep(1.5)
        return [
            "oidc:binds" in str(site.rpc("Status", "admin").findings),
            end == site.native.offsets(topic, at="latest"),
        ]

    until(lambda: not any(suspended()))
    until(lambda: not is_accepted(site, tokens["queues"]), pause=0.2)
    for user in tokens:
        site.rpc("WhoAmI", provider.sign(sub=user, groups=[seeing]))
    until(lambda: all(suspended()))
    site.native.users.delete("oidc:queues")
    (password := tmp_path / "password").write_text(PASSWORD)
    backup, admin = str(tmp_path / "backup"), ["--user", "admin", "--password-file", str(password)]
    with Cluster(1, bare=True) as restored:
        for verb, cluster in ("create", site), ("restore", restored):
            assert (done := run_cli(["backup", verb, backup, "-b", cluster.bootstrap, *admin])).returncode == 0, done
        with quorumlog.connect(restored.bootstrap, user="admin", password=PASSWORD) as client:
            assert client.acls.export_state() == site.native.acls.export_state()
        with pytest.raises(quorumlog.AuthenticationFailed, match="oidc_issuer"):
            quorumlog.connect(restored.bootstrap, token=tokens["plans"])
    for user in "binds", "plans":
        site.native.users.delete(f"oidc:{user}")
    assert [one.suspended for one in site.native.schedules.list(topic)] == [True]


def test_exported_definitions_bring_the_roles_of_groups_back(site, tmp_path):
    acl = acl_of(f"oidc-group:{site.group('read topic prices')}", "read topic prices")
    login = os.environ | {"QUORUMLOG_USER": "admin", "QUORUMLOG_PASSWORD": PASSWORD}
    for verb in "export", "import":
        done = run_cli(["amqp", verb, str(tmp_path / "all.json"), "-b", site.bootstrap], login)
        assert site.native.acls.remove(acl), done


def test_the_command_line_logs_in(site, provider, tmp_path):
    (path := tmp_path / "token").write_text(provider.credentials() + "\n")
    status = ["acl", "status", "-b", site.bootstrap, "--output", "json"]
    client = ["--oidc-issuer", provider.issuer, "--oidc-client-id", "billing", "--oidc-client-secret-file"]
    for login in ["--token-file", str(path)], [*client, site.secret]:
        shown = json.loads(run_cli(status + login).stdout)
        assert (shown["principal"], shown["groups"], bool(shown["expires"])) == ("oidc:billing", ["shop"], True)
    path.write_text(provider.sign(seconds=-1))
    for login, reason in (client, "invalid_client"), (["--token-file"], "expired"):
        done = run_cli([*status, *login, str(path)])
        assert done.returncode
        assert reason in done.stderr


def test_doctor_blames_no_node_for_an_expired_token_or_a_provider_that_is_down(site, provider, tmp_path):
    (path := tmp_path / "token").write_text(provider.sign(seconds=-1))
    client = ["--oidc-issuer", provider.issuer, "--oidc-client-id", "billing", "--oidc-client-secret-file", site.secret]
    for login, reason in (["--token-file", str(path)], "expired"), (client, "cannot get a token"):
        provider.change(down=login is client)
        done = run_cli(["doctor", "-b", site.bootstrap, *login])
        assert (done.returncode, done.stdout) == (1, "")
        assert reason in done.stderr


def test_aiokafka_reconnects_after_expiry(site, provider):
    provider.change(seconds=3)

    class Tokens(AbstractTokenProvider):
        async def token(self):
            self.last = provider.credentials()
            return self.last

    async def send(topic, tokens):
        login = {"sasl_mechanism": "OAUTHBEARER", "sasl_oauth_token_provider": tokens}
        async with aiokafka.AIOKafkaProducer(
            bootstrap_servers=site.kafka, security_protocol="SASL_PLAINTEXT", **login
        ) as producer:
            await producer.send_and_wait(topic, b"before")
            await asyncio.to_thread(until, lambda: not is_accepted(site, tokens.last), pause=0.2)
            return await producer.send_and_wait(topic, b"after")

    assert asyncio.run(send(site.topic(), Tokens())).offset == 1


def test_clients_replace_a_token_whose_key_is_withdrawn(site, provider):
    topic, jobs, old = site.topic(), site.native.queues.create(fresh()).name, provider.credentials()
    clients = [quorumlog.connect(site.bootstrap, token=provider.credentials) for _ in range(4)]
    with clients[0], clients[1], clients[2], clients[3], clients[0].producer() as producer:  # each must notice alone
        alone, member = (
            clients[1].consumer(topic, start="earliest"),
            clients[2].consumer(topic, group=fresh(), start="earliest"),
        )
        readers = [iter(alone), iter(member)]
        with closing(alone), closing(member), clients[3].worker(jobs) as worker:
            for value in b"before", b"after":
                for name in topic, jobs:
                    producer.send(name, value).result(WAIT)
                assert [next(one).value for one in readers] == [value, value]
                with next(iter(worker)) as job:
                    assert job.value == value
                if value == b"before":
                    provider.change([Key()])
                    until(lambda: not is_accepted(site, old), pause=0.1)


def test_a_producer_waits_out_an_outage_that_outlasts_its_token(site, provider):
    topic = site.topic()
    provider.change(seconds=3)
    with quorumlog.connect(site.bootstrap, token=provider.credentials) as client, client.producer() as producer:
        producer.send(topic, b"before").result(WAIT)
        provider.change(down=True)
        newer = provider.sign(seconds=3)
        until(lambda: not is_accepted(site, newer), pause=0.2)
        before, waiting = len(site.logs()), producer.send(topic, b"during")
        until(lambda: "billing" in site.logs()[before:])
        assert not waiting.done()
        provider.change(down=False)
        assert waiting.result(WAIT).offset == 1


def test_an_administrator_by_group_can_deny_a_user_at_once(site, provider):
    with (
        quorumlog.connect(site.bootstrap, token=site.user("all cluster")) as admin,
        quorumlog.connect(site.bootstrap, token=provider.sign(sub="leaves", groups=["shop"])) as user,
    ):
        user.topics.create(name := fresh(), partitions=1)
        assert admin.acls.add(acl_of("oidc:leaves", "!all topic"))
        with pytest.raises(quorumlog.NotAuthorized):
            user.topics.delete(name)


def test_a_browser_signs_in_and_its_session_outlasts_the_token(site, provider):
    topic = site.topic()
    provider.change(seconds=SHORT)
    with chromium(HOST) as browser:
        browser.driver.get(f"{site.url}/topics/{topic}")
        browser.click("#sign-on")
        browser.fill("form", login="<b>ann", password="any")
        browser.click("button", "Sign-in")
        browser.click("button", "Continue")
        browser.find("aside", "oidc:<b>ann")
        assert browser.driver.current_url == f"{site.url}/topics/{topic}"
        cookies = browser.driver.get_cookies()
    assert all(one["httpOnly"] and len(one["value"]) < 50 for one in cookies)
    http, as_old = Http(console_address(site, 1)), provider.credentials()
    http.sent["Cookie"] = "; ".join(f"{one['name']}={one['value']}" for one in cookies)
    until(lambda: not is_accepted(site, as_old), pause=0.2)
    assert topic in str(http("GET /api/topics"))
    http("GET /api/acls", status=403)
    provider.change(down=True)
    until(lambda: http("GET /api/topics", status=None) and http.status == 401, pause=0.5)


def test_a_callback_counts_once_and_only_in_the_browser_that_began(site, provider):
    (http := Http(console_address(site, 1)))("GET /login/oidc", status=303)
    cookie = {"Cookie": http.headers["Set-Cookie"].partition(";")[0]}
    state = parse_qs(urlsplit(http.headers["Location"]).query)["state"][0]
    pages = [http(f"GET /login/oidc/callback?code=x&state={state}", None, 401, one) for one in ({}, cookie, cookie)]
    assert ["invalid_grant" in page for page in pages] == [False, True, False]  # only that one reached the provider


def test_known_keys_and_passwords_work_while_the_provider_is_down_even_after_a_restart(site, provider):
    token, unknown = provider.credentials(), Key()
    provider.change(down=True)
    site.node(1).stop()
    site.node(1).start()
    until(lambda: is_accepted(site, token))
    until(lambda: "known keys work" in str(site.rpc("Status", "admin").findings))
    with pytest.raises(grpc.RpcError) as failed:
        site.rpc("WhoAmI", unknown.sign(provider.issuer))
    assert error_of(failed).code == pb.NOT_YET_AVAILABLE
    provider.change([unknown], down=False)
    until(lambda: is_accepted(site, provider.sign()), pause=0.2)
    assert "provider" not in str(site.rpc("Status", "admin").findings)
