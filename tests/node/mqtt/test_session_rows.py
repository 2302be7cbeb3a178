"""What `quorumlog mqtt sessions` says of a session's end."""

import time

from quorumlog.aio.managing.mqtt import MqttSession
from quorumlog.cli.commands.mqtt import _session_row

DAY_SECONDS = 86_400


def test_a_session_that_stays_for_its_messages_shows_no_expiry_in_the_past():
    def shows_a_date(days_away):
        left = time.time() - days_away * DAY_SECONDS
        session = MqttSession("", "valve", False, None, left, 7 * DAY_SECONDS, (), 0, 1, will_topic=None)
        _, _, _, _, expires, *_ = _session_row(session)
        return expires[0].isdigit()

    assert shows_a_date(6)
    assert not shows_a_date(8)
