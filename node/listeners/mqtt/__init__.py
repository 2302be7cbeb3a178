"""The listener for MQTT 3.1.1 and 5, over TCP and WebSocket."""
