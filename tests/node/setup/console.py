"""Logging in to a console over HTTPS."""

import base64
import http.client
import ssl
from contextlib import closing


def console_status(address, tls, password):
    """The status of a request for the topics, as the user admin."""
    context = ssl.create_default_context(cafile=tls / "ca.crt")
    login = base64.b64encode(f"admin:{password}".encode()).decode()
    with closing(http.client.HTTPSConnection(address, context=context, timeout=60)) as connection:
        connection.request("GET", "/api/topics", headers={"Authorization": f"Basic {login}"})
        return connection.getresponse().status
