"""In a browser: HTTPS, a team's user, the ends of a session, and single sign-on behind a proxy with a path."""

import asyncio
import html
import json
import re
import socket
import ssl
import threading
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import urljoin

import pytest
import uvicorn

import quorumlog
from quorumlog.common.acls import Acl
from quorumlog.console import app
from quorumlog.console.accounts import Accounts
from quorumlog.console.auth.sessions import SESSION_SECONDS
from quorumlog.node.console.options import Options
from quorumlog.util.clock import monotonic
from tests.console.proxy import reverse_proxy
from tests.console.web import Http, chromium, console_address
from tests.harness.cluster import Cluster
from tests.harness.forking import run_cli
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.security.oidc import HOST, SECRET, TokenSite, running_provider

pytestmark = [pytest.mark.slow, pytest.mark.processes]
PASSWORD = "a long password"


class HttpsSite(NamedTuple):
    cluster: Cluster
    admin: quorumlog.Client
    url: str


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    folder = tmp_path_factory.mktemp("logins") / "pki"
    assert run_cli(["cert", str(folder), "--node=1=127.0.0.1", "--client=operator"]).returncode == 0
    return folder


@pytest.fixture(scope="module")
def browser(pki):
    with chromium(HOST, trusted=pki / "node-1/tls.crt") as browser:
        yield browser


@pytest.fixture(scope="module")
def site(pki):
    cluster = Cluster(1, folder=pki.parent, bare=True)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    cluster.node(1).configure(tls=pki / "node-1", console_address=address, audit_log="audit.log")
    try:
        cluster.start()
        with quorumlog.connect(cluster.bootstrap, tls=pki / "client-operator") as admin:
            admin.cluster.init({1: cluster.node(1).peer_address})
            admin.acls.enable("operator")
            yield HttpsSite(cluster, admin, f"https://{address}")
        assert "Traceback" not in cluster.node(1).output()
    finally:
        cluster.clean_up()


def create_user(site, name, *acls):
    site.admin.users.create(name, PASSWORD)
    site.admin.acls.add(acls)


def log_in(browser, url, user):
    browser.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
    browser.driver.get(url)
    browser.fill("form", user=user, password=PASSWORD)
    browser.click("form .primary")
    browser.find("aside", user)


def offered(browser):
    script = """return [...document.querySelectorAll("nav a, main button")]
        .filter((one) => one.checkVisibility()).map((one) => one.textContent.trim())"""
    browser.find("aside")
    return set(browser.driver.execute_script(script))


def follow_all_links(site, pki, user):
    """Each page that the user is offered must open. Returns their paths."""
    tls = ssl.create_default_context(cafile=pki / "authority/ca.crt")
    http = Http(site.url.removeprefix("https://"), f"{user}:{PASSWORD}", tls)
    found = {"/topics"}
    visited = set()
    while path := min(found - visited, default=None):
        visited.add(path)
        links = map(html.unescape, re.findall(r'<a href="([/?][^"]*)"', http(f"GET {path}")))
        found.update(urljoin(path, link) for link in links if not re.search("sort=|csv=", link))
    return {path.partition("?")[0] for path in visited}


def test_the_cookie_of_https_is_for_this_host_alone_and_ends_with_the_logout(site, browser):
    create_user(site, "ann", *Acl.for_role("ann", "admin", name="*"))
    log_in(browser, site.url, "ann")
    (cookie,) = browser.driver.get_cookies()
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")
    assert cookie["name"].startswith("__Host-")
    browser.click("aside button", "Log out")
    browser.find(".login")
    assert browser.driver.get_cookies() == []
    browser.driver.add_cookie({key: cookie[key] for key in ("name", "value", "secure", "path")})
    browser.driver.refresh()
    browser.find(".login")


@pytest.fixture(scope="module")
def teams(site):
    create_user(site, "watcher", Acl("watcher", "describe", "cluster"))
    create_user(
        site,
        "shop",
        *Acl.for_role("shop", "admin", None, "shop.", prefixed=True),
        *Acl.for_role("shop", "reader", None, "shared.", prefixed=True),
    )
    for team in "shop", "shared":
        site.admin.topics.create(f"{team}.orders")
        site.admin.queues.create(f"{team}.jobs")
        site.admin.groups.reset(f"{team}.billing", f"{team}.orders", to="earliest")


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("teams")
def test_a_teams_user_sees_what_it_may_use(site, browser):
    log_in(browser, site.url, "shop")
    assert browser.driver.current_url == f"{site.url}/topics"
    assert not offered(browser) & {"Overview", "Cluster"}
    browser.driver.get(f"{site.url}/users")
    assert not offered(browser) & {"Permissions", "Create user"}
    for page in "/topics/{}.orders/settings", "/queues/{}.jobs", "/groups/{}.billing":
        for team in "shop", "shared":
            browser.driver.get(site.url + page.format(team))
            assert any(label.startswith("Delete") for label in offered(browser)) == (team == "shop"), page


@pytest.mark.usefixtures("teams")
def test_a_reader_is_offered_no_change_that_an_owner_is(site, browser):
    create_user(site, "reader", *Acl.for_role("reader", "reader", name="shop.", prefixed=True))
    site.admin.amqp.declare_exchange("shop.events")
    site.admin.schedules.put("nightly", "shop.orders", b"v", cron="@yearly")
    with site.admin.producer() as producer:
        producer.send("shop.jobs", b"a waiting job")
    changes = {
        "/topics": {"Create topic"},
        "/topics/shop.orders/settings": {"Add partitions", "Save"},
        "/queues": {"Create queue", "Declare AMQP queue"},
        "/queues/shop.jobs": {"Edit", "Purge", "Send message", "Redrive dead letters", "Remove"},
        "/exchanges": {"Declare exchange", "Add binding", "Publish", "Bind", "Delete"},
        "/policies": {"Add policy"},
        "/schedules": {"Create schedule", "Run now", "Pause", "Edit", "Delete"},
    }
    for user in "shop", "reader":
        log_in(browser, site.url, user)
        for page, labels in changes.items():
            browser.driver.get(site.url + page)
            if "Remove" in labels:
                browser.find("#rows", "a waiting job")
            assert offered(browser) & labels == (labels if user == "shop" else set()), (user, page)


@pytest.mark.sweep(quick=0)
@pytest.mark.usefixtures("teams")
def test_a_teams_user_causes_no_false_finding_or_refusal(site, browser, pki):
    assert follow_all_links(site, pki, "shop") >= {"/users", "/schedules", "/queues/shared.jobs"}
    log_in(browser, f"{site.url}/topics", "shop")
    browser.submit("Create topic", name="shop.bad name")
    browser.find("dialog[open] .bad")
    browser.driver.get(f"{site.url}/topics/shop.misspelled")
    browser.find("#failure")
    assert browser.errors() == []

    log_in(browser, site.url, "watcher")
    assert "refused client" not in browser.find("main").text
    browser.driver.get(f"{site.url}/acls")
    assert offered(browser) >= {"Overview", "Cluster"}
    assert not offered(browser) & {"Add permission", "Remove"}
    browser.driver.get(f"{site.url}/connections?q=operator")
    browser.find("td", "operator")
    assert "Close" not in offered(browser)
    events = map(json.loads, (site.cluster.node(1).folder / "audit.log").read_text().splitlines())
    assert [one for one in events if one["event"] == "denied"] == []


def test_the_consumers_of_mqtt_cause_no_refusal_for_a_user_who_may_not_see_sessions(site, browser):
    site.admin.topics.create("mqtt", partitions=1)
    create_user(site, "meter", *Acl.for_role("meter", "reader", name="mqtt"))
    log_in(browser, f"{site.url}/topics/mqtt/consumers", "meter")
    browser.find("#unknown", "MQTT sessions")
    events = map(json.loads, (site.cluster.node(1).folder / "audit.log").read_text().splitlines())
    assert [one for one in events if one["event"] == "denied"] == []


def test_changing_the_own_password_is_confirmed_on_the_login_page(site, browser):
    create_user(site, "changer")
    log_in(browser, f"{site.url}/users", "changer")
    browser.submit("Change password", password="another one", repeated="another one")
    browser.find(".login")
    browser.find("#toast", "changed")


@pytest.mark.parametrize("how", ["password", "deletion"])
def test_a_session_stays_ended_when_its_password_is_valid_again(site, browser, how):
    users = site.admin.users
    create_user(site, how)
    log_in(browser, f"{site.url}/users", how)  # a page that does not refresh
    users.set_password(how, "the next one", keep_previous="1h")
    browser.driver.refresh()
    browser.find("aside", how)
    if how == "password":
        users.set_password(how, "a third one")
        users.set_password(how, PASSWORD)
    else:
        users.delete(how)
        users.create(how, PASSWORD)
    browser.driver.refresh()
    browser.find(".login")
    log_in(browser, f"{site.url}/users", how)


def test_a_deleted_users_connection_is_not_listed_or_counted_for_a_namesake(site, browser, pki):
    def connect():
        return quorumlog.connect(site.cluster.bootstrap, tls=pki / "client-operator", user="gone", password=PASSWORD)

    create_user(site, "viewer", *Acl.for_role("viewer", "admin", name="*"))
    create_user(site, "gone")
    site.admin.limits.set(user="gone", connections=1)
    with connect():
        log_in(browser, f"{site.url}/connections", "viewer")
        browser.find("td", "gone")
        site.admin.users.delete("gone")
        until(lambda: "gone" not in "".join(browser.texts("td")), "it is no longer listed")
        create_user(site, "gone")
        with connect() as namesake:
            assert namesake.topics.list() == []


@pytest.fixture(scope="module")
def sign_on_site(pki):
    """A node without TLS, behind a proxy that has it."""
    (secret := pki.parent / "secret").write_text(SECRET)
    (port,) = free_ports(1)
    with running_provider() as provider:
        site = TokenSite(provider, oidc_clock_skew_seconds=0)
        site.url = f"https://127.0.0.1:{port}/tools/log"
        console = {"console_oidc_client_id": "console", "console_oidc_client_secret_file": str(secret)}
        site.node(1).configure(**site.oidc, **console, console_url=site.url)
        provider.change(redirect=f"{site.url}/login/oidc/callback", groups=["shop"])
        with site, reverse_proxy(port, "/tools/log", console_address(site, 1), pki / "node-1") as site.proxy:
            site.group("all topic", "all group", name="shop")
            yield site


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("strips", [False, True])
def test_the_console_works_below_a_proxys_path(sign_on_site, browser, strips):
    site = sign_on_site
    site.proxy.strips = strips
    name = f"proxied-{strips}"
    site.native.users.create(name, PASSWORD)
    site.native.acls.add(Acl.for_role(name, "admin", "topic", name="*"))
    log_in(browser, site.url, name)
    assert [one["secure"] for one in browser.driver.get_cookies()] == [True]
    browser.submit("Create topic", name=name)
    browser.find("h1", name)
    with site.native.producer() as producer:
        producer.send(name, b"through the proxy")
    browser.driver.refresh()
    browser.find("#rows", "through the proxy")
    browser.click("aside a", "Queues")
    browser.find("h1", "Queues")
    browser.click("aside button", "Log out")
    browser.find(".login")
    assert browser.driver.current_url.startswith(site.url)
    assert (site.proxy.strays, browser.errors()) == ([], [])


def test_single_sign_on_returns_below_the_path_and_its_session_ends_with_the_user(sign_on_site, browser):
    site = sign_on_site
    site.provider.change(seconds=3)
    browser.driver.execute_cdp_cmd("Network.clearBrowserCookies", {})
    browser.driver.get(f"{site.url}/users")
    browser.click("#sign-on")
    browser.fill("form", login="eve", password="any")
    browser.click("button", "Sign-in")
    browser.click("button", "Continue")
    browser.find("aside", "oidc:eve")
    assert browser.driver.current_url == f"{site.url}/users"
    until(lambda: site.native.acls.export_state().seen_users, "the login is on record")
    site.native.users.delete("oidc:eve")
    # From the next second on, the session's refresh token would bring a token that counts.
    until(lambda: is_known_as(site, site.provider.sign(sub="eve")) == "oidc:eve", pause=0.2)
    browser.driver.refresh()
    browser.find(".login")


def is_known_as(site, token):
    try:
        with quorumlog.connect(site.bootstrap, token=token, timeout=1) as client:
            return client.acls.whoami()
    except quorumlog.QuorumlogError:
        return None


@contextmanager
def console_in_this_process(bootstrap):
    """Its clock can be set, unlike that of a node's console."""
    options = Options(1, bootstrap, None, [], [], {}, bootstrap, "key", None, [], "none")
    accounts = Accounts(options)
    server = uvicorn.Server(uvicorn.Config(app.create_app(options, accounts), log_config=None, ws="none"))

    async def serve():
        await server.serve([listener])
        for account in accounts._accounts.values():
            await account.client.close(timeout=0)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=asyncio.run, args=[serve()])
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def test_an_open_page_asks_for_a_login_when_its_session_expires_and_then_goes_on(sign_on_site, browser, monkeypatch):
    sign_on_site.native.users.create("late", PASSWORD)
    with console_in_this_process(sign_on_site.bootstrap) as url:
        log_in(browser, f"{url}/queues?q=jobs", "late")
        monkeypatch.setattr(app, "monotonic", lambda: monotonic() + SESSION_SECONDS)
        browser.fill(".login", user="late", password=PASSWORD)
        browser.click("form .primary")
        browser.find("h1", "Queues")
        assert browser.driver.current_url == f"{url}/queues?q=jobs"
        browser.driver.get("about:blank")
