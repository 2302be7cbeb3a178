"""What an operator does to the tables on MySQL, while the application runs."""

import re
from contextlib import closing
from pathlib import Path

import pytest

from quorumlog import sql

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.parametrize("url", ["mysql"], indirect=True)]
GUIDE = Path(__file__).parents[3] / "docs/applications/outbox.md"


@pytest.fixture
def application(connect):
    """A second connection, beside the operator's `db`. It fails if it has to wait a second for a lock."""
    with closing(connect()) as connection:
        connection.execute("set innodb_lock_wait_timeout = 1")
        yield connection


def test_pruning_and_handlers_do_not_wait_for_each_other(db, application):
    # Old entries for several pages of 1,000, with equal times at their borders. The name must survive as it is,
    # with its accent and its trailing space.
    rows = [("bïlling ", f"{number:x}", number // 3) for number in range(2500)]
    db.cursor().executemany("insert into quorumlog_inbox (name, id, seen_ms) values (%s, %s, %s)", rows)
    db.commit()
    # The new ids sort among the old ones, where a scanning DELETE would lock the gaps.
    assert sql.first_time(application, "5a-before", name="bïlling ")
    assert sql.prune(db, older_than="7d") == len(rows)
    assert sql.first_time(application, "5a-after", name="bïlling ")
    application.commit()
    db.commit()
    assert db.execute("select count(*) from quorumlog_inbox").fetchall() == ((2,),)


def test_giving_up_a_row_as_the_guide_says_blocks_no_send(db, application, connect, client, name):
    outbox = sql.Outbox()
    outbox.send(db, "missing", "v")  # no such topic, so the relay is refused
    db.commit()
    sql.relay(client, connect, name=name, until_idle=True)
    [refused] = sql.status(db).errors
    [statement] = re.findall(r"`(DELETE .*?)`", GUIDE.read_text())
    # The guide's statement, with this row's number in place of the example's.
    assert db.execute(re.sub(r"\d+", str(refused.number), statement)).rowcount == 1
    outbox.send(application, "other", "v")
    application.commit()
    db.commit()
    assert (sql.status(db).ready, sql.status(db).refused) == (1, 0)
