"""The RocketMQ bridge's logins, options and lease renewal, without a cluster."""

import asyncio
import hmac
import shutil
from types import SimpleNamespace

import grpc
import pytest

from quorumlog.cli.bridge import rocketmq
from quorumlog.cli.main import main
from quorumlog.errors import InvalidRequest, NotAuthorized, Outcome
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import rocketmq_pb2 as mq
from quorumlog.tools.bridges.rocketmq import sessions
from quorumlog.tools.bridges.rocketmq.background import Background
from quorumlog.tools.bridges.rocketmq.consuming import wait_seconds
from quorumlog.tools.bridges.rocketmq.failures import CLIENT_IDS_MAX, FailureLog
from quorumlog.tools.bridges.rocketmq.filters import Demand
from quorumlog.tools.bridges.rocketmq.handles import Receipt
from quorumlog.tools.bridges.rocketmq.logins import UsersFile, named_user, verify
from quorumlog.tools.bridges.rocketmq.polling import Poller
from quorumlog.tools.bridges.rocketmq.status import Refused, status_of

pytestmark = pytest.mark.processes


def test_a_broken_users_file_is_named_by_line_and_changes_nothing(tmp_path):
    (path := tmp_path / "users").write_text("# shop\r\n\r\n ann : a:#ü \r\n", "utf-16")
    users = UsersFile(path)
    for line in "hunter2", "ann:hunter2", ":hunter2", "bob:":
        path.write_text(f"ann:x\n{line}")
        with pytest.raises(InvalidRequest, match="line 2") as caught:
            UsersFile(path)
        assert "hunter2" not in str(caught.value)
        users.reload()
        assert users.passwords == {"ann": "a:#ü"}


@pytest.mark.parametrize(
    ("asked", "left", "expected"),
    [(8, 60, 8), (1, 60, 5), (50, 60, 20), (1, 4, 2.5), (9, 4, 4), (None, 1, 0.5), (None, 13, 11.5), (None, 60, 20)],
)
def test_a_poll_lasts_5_to_20_seconds_within_its_deadline(asked, left, expected):
    assert wait_seconds(mq.ReceiveRequest(wait=asked and {"seconds": asked}), left) == expected


@pytest.mark.parametrize("credential", ["ann", "ann//Rocketmq", "ann/eu-1/RocketMQ"])
def test_a_signature_holds_in_any_time_zone_but_not_for_days(credential):
    signed = "19700103T120000Z"
    header = f"MQv2-HMAC-SHA1 Credential={credential}, SignedHeaders=x-mq-date-time, Signature="
    header += hmac.digest(b"x", signed.encode(), "sha1").hex()
    assert {verify({"ann": "x"}, header, signed, (60 + hours) * 3600) for hours in (-14, 0, 12)} == {"ann"}
    with pytest.raises(Refused):
        verify({"ann": "x"}, header, signed, 96 * 3600)


def test_an_unknown_outcome_is_never_a_refusal():
    assert status_of(NotAuthorized("", code="NOT_AUTHORIZED", outcome=Outcome.UNKNOWN)).code == mq.PROXY_TIMEOUT


@pytest.mark.parametrize(("address", "fix"), [("8081", "HOST:PORT"), ("0.0.0.0:0", "--listen-tls")])
def test_a_bad_or_open_address_is_refused(address, fix, capsys, tmp_path):
    assert main(["bridge", "rocketmq", "--listen", address, "--users", str(tmp_path / "missing")]) == 2
    assert fix in capsys.readouterr().err


def test_grpc_gets_a_certificate_again_only_after_it_was_replaced(tmp_path, monkeypatch):
    pki = tmp_path / "pki"
    assert main(["cert", str(pki), "--node", "1=127.0.0.1", "--node", "2=127.0.0.1"]) == 0
    monkeypatch.setattr(grpc, "dynamic_ssl_server_credentials", lambda _, fetch: fetch)
    before_handshake = rocketmq._credentials(pki / "node-1")
    assert before_handshake() is None
    shutil.copytree(pki / "node-2", pki / "node-1", dirs_exist_ok=True)
    assert isinstance(before_handshake(), grpc.ServerCertificateConfiguration)
    assert before_handshake() is None


def test_leases_are_renewed_only_while_they_hold_and_their_client_is_heard():
    async def settle(_, settlements, __):
        renewed.extend(one.lease.offset for one in settlements)
        return [1]

    async def tick(now, heard_at):
        renewed.clear()
        session.heard_at = heard_at
        session.renew(now, Background())
        await asyncio.sleep(0)
        return list(renewed)

    session, renewed, end = sessions.Session(0), [], sessions.HOLD_SECONDS_MAX
    held = sessions.Held(Poller(SimpleNamespace(settle=settle), Demand(), Background()), "", 0)
    session.held = {Receipt(1, 0, offset, 1, 1, 1, 0): held for offset in (0, 1)}
    times = (1, 0), (10, 0), (20, 0), (40, 0), (41, 41), (end, end)
    assert [asyncio.run(tick(*one)) for one in times] == [[], [0, 1], [0], [], [0], []]


@pytest.mark.parametrize("old", [[], ["a", "b"], ["b"]])
def test_a_tag_stays_while_it_is_asked_for_or_another_bridge_may_take_it(old):
    def is_unwanted(offset, now):
        demand.on_receive(["a"], now, 0)
        return demand.on_return(0, pb.Record(offset=offset, headers=[{"name": "ql-tag", "value": b"b"}]), now)

    demand = Demand()
    demand.on_receive(old, 0, 20)
    assert [is_unwanted(0, now) for now in (0, 49, 50)] == [False, False, True]
    assert [is_unwanted(1, now) for now in (100, 129, 130)] == [False, False, True]
    assert demand.tags(130) == ["a"]


@pytest.mark.parametrize("tags", [[str(number) for number in range(1000)], ["x" * 250]])
def test_tags_that_fit_no_filter_keep_all_messages_for_a_bounded_time(tags):
    demand = Demand()
    demand.anywhere.add(dict.fromkeys(["a", *tags], 2**32 - 1), 0)
    assert sum(map(len, demand.anywhere.remaining_ms(0))) < 200
    demand.on_receive(["a"], 3599, 0)
    assert (demand.tags(3599), demand.tags(3600)) == ([], ["a"])


def test_a_looping_client_hides_no_other_in_the_log(caplog):
    log = FailureLog()

    def refuse(key, client_id, port=1, now=0):
        header = f"MQv2-HMAC-SHA1 Credential={key}, SignedHeaders=x-mq-date-time, Signature={'0' * 40}"
        user = named_user({"ann": "hunter2"}, header)
        log.add("QueryRoute", mq.Status(code=mq.UNAUTHORIZED), f"ipv4:127.0.0.1:{port}", user, client_id, now)

    for port in range(100):
        refuse("ann", "loop", port)
        refuse("hunter2", f"new-{port}", port)
    refuse("ann", "till")
    refuse("ann", "loop", now=60)
    counts = {word: "".join(caplog.messages).count(word) for word in ("ann", "loop", "till", "new-", "hunter2")}
    assert counts == {"ann": 3, "loop": 2, "till": 1, "new-": CLIENT_IDS_MAX, "hunter2": 0}
