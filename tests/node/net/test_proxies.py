"""PROXY headers, forwarded headers and their settings."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import ConfigError
from quorumlog.node.net.proxies import TrustedProxies
from quorumlog.node.net.proxy_protocol import ProxyHeaderInvalid, parse_proxy_header

V2 = b"\r\n\r\n\0\r\nQUIT\n"


@pytest.mark.parametrize(
    ("header", "host"),
    [
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 258 5672\r\n", "192.0.2.7"),
        (b"PROXY TCP6 2001:DB8::7 ::1 258 5672\r\n", "2001:db8::7"),
        (b"PROXY UNKNOWN anything\r\n", None),
        (V2 + bytes.fromhex("2111 0010 c0000207 c0000201 0102 1628 04000100"), "192.0.2.7"),
        (V2 + b"\x21\x21\0\x24" + ip_address("::ffff:192.0.2.7").packed + bytes(16) + b"\1\2\0\1", "192.0.2.7"),
        (V2 + bytes.fromhex("2011 000c c0000207 c0000201 0102 1628"), None),
    ],
)
def test_a_proxy_header_is_read_however_it_is_split(header, host):
    assert not any(parse_proxy_header(header[:size]) for size in range(len(header)))
    assert parse_proxy_header(header + b"PROXY \r\n") == (len(header), host and (ip_address(host), 258))


@pytest.mark.parametrize(
    "data",
    [
        b"A",
        b"PROXY " + b"x" * 101,
        b"PROXY TCP4 name 192.0.2.1 1 2\r\n",
        b"PROXY TCP4 192.0.2.7 192.0.2.1 70000 2\r\n",
        V2 + b"\x31\x11\0\0",
        V2 + b"\x21\x11\xff\xff",
        V2 + b"\x21\x11\0\0" + bytes(12),
    ],
)
def test_a_malformed_proxy_header_is_refused(data):
    with pytest.raises(ProxyHeaderInvalid):
        parse_proxy_header(data)


@pytest.mark.parametrize(
    ("header", "values", "client"),
    [
        ("x-forwarded-for", [], "10.0.0.1"),
        ("x-forwarded-for", ["192.0.2.66, 192.0.2.7:80", "10.0.0.2"], "192.0.2.7"),
        ("x-forwarded-for", ["192.0.2.66, unknown"], "10.0.0.1"),
        ("x-forwarded-for", ["2001:db8::7%<b>"], "2001:db8::7"),
        ("forwarded", ['for="192.0.2.66, proto=https;For="[2001:db8::7]:80"'], "2001:db8::7"),
        ("forwarded", ["for=192.0.2.66, for=_hidden"], "10.0.0.1"),
        ("forwarded", ['host="a;for=192.0.2.66";for=192.0.2.7'], "192.0.2.7"),
        ("forwarded", ['for=192.0.2.7;host="a,for=192.0.2.66"'], "192.0.2.7"),
        ("forwarded", [r'for=192.0.2.7;host="a,for=192.0.2.66;b=\"c"'], "10.0.0.1"),
    ],
)
def test_only_what_trusted_proxies_have_appended_counts(header, values, client):
    proxies = TrustedProxies(["10.0.0.0/24", "fd00::1"])
    assert proxies.client_of("::ffff:10.0.0.1", header, values) == client
    assert proxies.client_of("10.0.1.1", header, values) == "10.0.1.1"


@pytest.mark.parametrize(
    ("trusted", "listeners", "said"),
    [
        (["0.0.0.0/0"], ["amqp"], "any client"),
        (["proxy.example.org"], ["amqp"], "IP address"),
        (["10.0.0.1"], ["grpc"], "kafka_external"),
        (["10.0.0.1"], [], "no effect"),
        ([], ["amqp"], "no proxy is trusted"),
    ],
)
def test_settings_that_cannot_work_are_refused(trusted, listeners, said):
    with pytest.raises(ConfigError, match=said):
        NodeConfig(1, Path(), "localhost:0", "localhost:0", trusted_proxies=trusted, proxy_protocol=listeners)
