"""Reads the page that a bridge serves with `--metrics`."""

import re
from contextlib import closing
from http.client import HTTPConnection

from prometheus_client.parser import text_string_to_metric_families

OPTION = "--metrics=127.0.0.1:0"


def counted(log, name, **labels):
    """The sum of the matching series. The bridge's `log` has the address."""
    with closing(HTTPConnection(re.search("http://(.*)/metrics", log)[1])) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    series = (one for family in families for one in family.samples if one.name == f"quorumlog_bridge_{name}_total")
    return sum(one.value for one in series if labels.items() <= one.labels.items())
