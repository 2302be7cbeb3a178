"""MQTT clients that speak to the real listener of a simulated node."""
