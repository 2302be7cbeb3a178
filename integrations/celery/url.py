"""The URL of the result backend."""

import os
import re
from urllib.parse import unquote

from celery.exceptions import ImproperlyConfigured
from quorumlog.aio.credentials import credentials_of
from quorumlog.aio.rpc import tls
from quorumlog.core.producer.timing import valid_name
from quorumlog.errors import InvalidRequest
from quorumlog.sync import Client
from quorumlog.util.addresses import parse_addresses

_FORM = "quorumlog://USER:PASSWORD@HOST:PORT,HOST:PORT/TOPIC"
_URL = re.compile(r"quorumlog://(?:([^:/]*)(?::([^/]*))?@)?([^/?#@]*)(?:/([^/?#@]*))?")


class Url:
    """Every part is optional. Raises ImproperlyConfigured."""

    def __init__(self, text: str) -> None:
        if (match := _URL.fullmatch(text)) is None:  # not quoted, because it may hold a password
            raise ImproperlyConfigured(
                f"the result backend's URL must look like {_FORM}, where each part is optional. Write a / in the "
                f"login as %2F. For TLS, set {tls.VARIABLE}"
            )
        self._user, self._password, nodes, topic = (unquote(part) if part else None for part in match.groups())
        self.without_password = f"{text[: match.start(2)]}**{text[match.end(2) :]}" if self._password else text
        try:
            self._nodes = parse_addresses(nodes.replace(";", ",")) if nodes else None
            self.topic = valid_name("topic", topic or "celery.results")
        except InvalidRequest as error:
            raise ImproperlyConfigured(f"the result backend's URL is not valid: {error}") from None

    def connect(self) -> Client:
        """Return a lazy client. The environment gives what the URL leaves out, even if that names nodes."""
        login = credentials_of(None, self._user, self._password, False, None)
        return Client(self._nodes, "celery", None, tls=os.environ.get(tls.VARIABLE) or None, login=login, lazy=True)
