"""The shop's page. It uses only the database, so it works while the cluster is down."""

from contextlib import closing
from html import escape
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from urllib.parse import parse_qsl

from store import PRICES, connect, place_order

from quorumlog.sql import status

FORM_BYTES_MAX = 4096
HEAD = """<!doctype html><html lang="en"><meta charset="utf-8"><title>Shop</title>
<style>body {font: 1rem/1.5 system-ui; max-width: 40rem; margin: 1rem auto} input, button {font: inherit}
table, iframe {width: 100%; border: 0; text-align: left} iframe {height: 40rem}</style>"""


def front_page() -> str:
    buttons = " ".join(f'<button name="item" value="{item}">Buy a {item}</button>' for item in PRICES)
    return f"""{HEAD}<h1>Shop</h1><form method="post" action="/orders" target="orders">
<label>Name <input name="customer" value="Ada" size="12" maxlength="100" required></label> {buttons}</form>
<iframe name="orders" title="Orders" src="/orders"></iframe>"""


def orders_page() -> str:
    with closing(connect()) as db:
        orders = db.execute("select * from orders order by id desc limit 20").fetchall()
        [(revenue,)] = db.execute("select coalesce(sum(amount), 0) from ledger")
        waiting = status(db).ready
    rows = "".join("<tr>" + "".join(f"<td>{escape(str(cell))}" for cell in order) for order in orders)
    return f"""{HEAD}<meta http-equiv="refresh" content="1"><p>Revenue: {revenue}. In the outbox: {waiting}.</p>
<table><tr><th>Order<th>Customer<th>Item<th>State{rows}</table>"""


class Shop(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        page = {"/": front_page, "/orders": orders_page}.get(self.path)
        if page is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/html; charset=utf-8")
        self.end_headers()
        self.wfile.write(page().encode())

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        body = self.rfile.read(int(length)) if length.isdecimal() and int(length) <= FORM_BYTES_MAX else b""
        form = dict(parse_qsl(body.decode(errors="replace")))
        if self.path != "/orders" or not form.get("customer") or form.get("item") not in PRICES:
            self.send_error(HTTPStatus.BAD_REQUEST, f"Post a customer and an item ({', '.join(PRICES)}) to /orders")
            return
        place_order(form["customer"], form["item"])
        self.send_response(HTTPStatus.SEE_OTHER)
        self.send_header("Location", "/orders")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Keep quiet, because the page reloads every second."""
