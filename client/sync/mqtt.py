"""MQTT's sessions and retained messages in the blocking client."""

from quorumlog.aio.managing.mqtt import Mqtt as AsyncMqtt
from quorumlog.sync.blocking import AdminApi, blocking


class Mqtt(AdminApi):
    """The sessions and retained messages of MQTT clients; `client.mqtt`.

    Each call works in pages of a few hundred, and `timeout` is for each page. All given conditions must hold.
    """

    _attribute = "mqtt"  # the attribute of the asyncio client that gets the calls

    # `timed=False` keeps `timeout` from also limiting the call as a whole.
    sessions = blocking(AsyncMqtt.sessions, timed=False)
    end_sessions = blocking(AsyncMqtt.end_sessions, timed=False)
    retained = blocking(AsyncMqtt.retained, timed=False)
    clear_retained = blocking(AsyncMqtt.clear_retained, timed=False)
