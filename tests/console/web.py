"""An HTTP client and a headless Chromium for the console's tests."""

import base64
import http.client
import json
import os
import shutil
from contextlib import closing, contextmanager, suppress
from hashlib import sha256

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.harness.waiting import until

HTML = "<img src=x onerror=\"document.title='run'\"></td><script>document.title='run'</script>"


def console_address(cluster, node_id, setting="console_address"):
    return cluster.node(node_id).address(setting)


JSON_TYPES = ("application/json", "application/vnd.schemaregistry.v1+json")


class Http:
    def __init__(self, address, login=None, tls=None):
        self.address, self.tls = address, tls
        self.sent = {"Content-Type": "application/json"}
        if login:
            self.sent["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()

    def __call__(self, request, body=None, status=200, headers=None):
        """Send `METHOD PATH`, check the status unless it is None, and return the body."""
        if self.tls:
            connection = http.client.HTTPSConnection(self.address, timeout=60, context=self.tls)
        else:
            connection = http.client.HTTPConnection(self.address, timeout=60)
        with closing(connection):
            data = json.dumps(body) if isinstance(body, dict) else body
            connection.request(*request.split(), data, self.sent | (headers or {}))
            response = connection.getresponse()
            text = response.read().decode()
        self.status, self.headers = response.status, response.headers
        assert status in (None, response.status), f"{request}: {response.status} {text[-1500:]}"
        return json.loads(text) if response.headers["content-type"] in JSON_TYPES else text


class Browser:
    def __init__(self, driver):
        self.driver = driver

    def find(self, selector, text=""):
        """Wait for a visible element that contains the text, on a page whose scripts have run."""
        script = """return document.readyState === "complete" && [...document.querySelectorAll(arguments[0])]
            .find((one) => one.checkVisibility() && one.textContent.includes(arguments[1]))"""
        return self._retry(
            f"{selector} with {text!r} appears", lambda: self.driver.execute_script(script, selector, text)
        )

    def click(self, selector, text=""):
        self._retry(f"{selector} is clicked", lambda: self.find(selector, text).click() or True)

    def fill(self, within, **fields):
        for name, value in fields.items():
            field = self.find(f"{within} [name='{name}']")
            if field.tag_name != "select":
                field.clear()
            field.send_keys(value)

    def submit(self, button, toast="", **fields):
        """Open a dialog, and send its form."""
        self.click("[data-open]", button)
        self.fill("dialog[open]", **fields)
        self.click("dialog[open] .primary")
        if toast:
            self.find("#toast", toast)

    def confirm(self, toast=""):
        self.click("#confirm .primary")
        if toast:
            self.find("#toast", toast)

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map((one) => one.textContent)"
        return self.driver.execute_script(script, selector)

    def errors(self):
        """Script errors and policy violations since the last call."""
        return [
            one for one in self.driver.get_log("browser") if one["level"] == "SEVERE" and one["source"] != "network"
        ]

    def _retry(self, what, step):
        from selenium.common import WebDriverException

        def attempt():
            try:
                return step()
            except WebDriverException:  # the page is loading, or has replaced the element
                return None

        return until(attempt, what, pause=0.1)  # each attempt costs the browser milliseconds


def _key_digest(certificate):
    key = x509.load_pem_x509_certificate(certificate.read_bytes()).public_key()
    return base64.b64encode(sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()).decode()


@contextmanager
def chromium(*loopback_hosts, trusted=None):
    """The installed browser, confined to 127.0.0.1 and these. With both paths given, Selenium downloads nothing.

    `trusted` is the file of a server certificate that it accepts.
    """
    binary = shutil.which("chromium-headless-shell")  # the same engine, without the cost of a window's own interface
    driver = shutil.which("chromedriver")
    if not (binary and driver):
        reason = "no headless Chromium on PATH; on Debian: apt install chromium-headless-shell chromium-driver"
        (pytest.fail if os.environ.get("REQUIRE_BROWSER") else pytest.skip)(reason)
    from selenium import webdriver
    from selenium.common import WebDriverException

    options = webdriver.ChromeOptions()
    options.binary_location = binary
    for flag in (
        *("--disable-gpu", "--disable-quic", "--disable-background-networking", "--no-proxy-server"),
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        + "".join(f", EXCLUDE {host}" for host in loopback_hosts),
        *("--disable-dev-shm-usage", "--window-size=1280,900"),
        *([f"--ignore-certificate-errors-spki-list={_key_digest(trusted)}"] if trusted else []),
        *(["--no-sandbox"] if os.geteuid() == 0 else []),
    ):
        options.add_argument(flag)
    with webdriver.Chrome(options, webdriver.ChromeService(driver)) as session:
        try:
            yield Browser(session)
        finally:
            # The driver would only kill Debian's start script, and leave the browser running.
            with suppress(WebDriverException):  # it may close before it answers
                session.execute_cdp_cmd("Browser.close", {})
