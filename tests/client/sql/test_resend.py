from contextlib import closing
from datetime import UTC, datetime

import pytest

from quorumlog import InvalidRequest
from quorumlog.aio.sql.store import Store
from quorumlog.sql import relay, resend
from tests.client.sql.helpers import records, send, send_all, values

pytestmark = pytest.mark.processes


@pytest.mark.sweep(quick=1)
def test_kept_rows_are_sent_again_unchanged_and_before_waiting_ones(db, connect, client, topic):
    def run(**options):
        db.commit()
        return relay(client, connect, name=topic, until_idle=True, **options)

    send(db, topic, "not kept")
    run(keep_sent=None)
    send(db, topic, "old")
    run()
    db.execute("update quorumlog_sent set sent_ms = sent_ms - 3 * 3600000")
    send_all(db, topic, 2, key=b"\xff", headers={"a": b"\0"})
    run(keep_sent="2d")
    send(db, topic, "waiting", key=b"\xff")
    assert [resend(db, since="2h"), resend(db, since="2h")] == [2, 0]
    run(keep_sent="1h")
    assert values(client, topic) == ["not kept", "old", "0", "1", "0", "1", "waiting"]
    found = [(one.key, one.headers) for one in records(client, topic)]
    assert found[2:4] == found[4:6]
    assert resend(db, since=datetime(2020, 1, 1, tzinfo=UTC)) == 3, "each is kept once, and the old one has expired"


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_a_resend_during_a_batch_leaves_each_key_on_its_latest_message(db, connect, client, topic, monkeypatch):
    end_batch = Store.end_batch

    async def resend_first(store, sent, *rest, **options):
        if sent == [2]:
            monkeypatch.setattr(Store, "end_batch", end_batch)
            with closing(connect()) as other, other:
                resend(other, since="1h")
        await end_batch(store, sent, *rest, **options)

    monkeypatch.setattr(Store, "end_batch", resend_first)
    monkeypatch.setattr("quorumlog.aio.sql.relaying.YIELD_SECONDS", 0)
    send_all(db, topic, 2, key="k")
    relay(client, connect, name=topic, batch_size=1, until_idle=True, keep_sent="1h")
    assert values(client, topic) == ["0", "1", "0", "1"]


@pytest.mark.sweep(quick=1)
def test_only_keep_sent_needs_the_table_and_adds_it(db, connect, client, topic):
    db.execute("drop table quorumlog_sent")
    for keep_sent in (None, "1h"):
        with pytest.raises(InvalidRequest, match="keep_sent"):
            resend(db, since="1h")
        send_all(db, topic, 1)
        assert relay(client, connect, name=topic, until_idle=True, keep_sent=keep_sent) == 1
    assert resend(db, since="1h") == 1
