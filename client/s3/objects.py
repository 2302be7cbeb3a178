"""Requests to S3, with retries. The only user of obstore."""

import os
import random
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from math import inf
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from obstore.exceptions import AlreadyExistsError, BaseError, PreconditionError
from obstore.store import S3Store

from quorumlog.s3.errors import StoreError
from quorumlog.s3.failures import explain, is_transient
from quorumlog.s3.settings import BucketUrl, allows_http, check_environment
from quorumlog.util.backoff import full_jitter
from quorumlog.util.clock import monotonic, sleep

if TYPE_CHECKING:
    from obstore import SuffixRange

ATTEMPTS_MIN = 3
PAGE_OBJECTS = 1000
"""What S3 lists in one response."""
_T = TypeVar("_T")


class Object(NamedTuple):
    """`modified` is by the store's clock."""

    size: int
    data: bytes
    etag: str
    modified: datetime


class Objects:
    """The objects under one prefix. Methods raise StoreError. A `guard` runs before each attempt, and may raise.

    An attempt has `timeout` seconds. Retries go on for as long after the first failure, and for at least ATTEMPTS_MIN
    attempts. obstore's own retries miss time-outs, cut responses and error codes that come with status 400.
    """

    def __init__(self, url: BucketUrl, timeout: float) -> None:
        check_environment(os.environ)
        self.url = url
        self._timeout = min(timeout, 86_400)
        self._rng = random.Random()
        self._store = self._request("open", "", lambda: self._open(retries=0))
        # Our retries begin a listing anew. obstore's repeat only the page that failed.
        self._paged = self._request("open", "", lambda: self._open(retries=2))

    def _open(self, retries: int) -> S3Store:
        limit = timedelta(seconds=self._timeout)
        return S3Store(
            self.url.bucket,
            prefix=self.url.prefix or None,
            checksum_algorithm="SHA256",  # a bucket with Object Lock refuses uploads without a checksum
            client_options={"timeout": limit, "allow_http": allows_http(os.environ)},
            retry_config={"max_retries": retries, "retry_timeout": limit},
        )

    def top(self) -> list[str]:
        """The names directly under the prefix, without the empty object by which consoles mark a folder."""
        found = self._request("list", "", lambda: self._store.list_with_delimiter(None))
        files = (one["path"] for one in found["objects"] if one["size"] or one["path"] not in ("", self.url.prefix))
        return [*found["common_prefixes"], *files]

    def sizes(self, prefix: str) -> dict[str, int]:
        """Everything under a prefix."""
        return self._request(
            "list", "", lambda: {one["path"]: one["size"] for page in self._paged.list(prefix) for one in page}
        )

    def folders(self, prefix: str) -> list[str]:
        """The paths of the folders directly under a prefix."""
        found = self._request("list", prefix, lambda: self._paged.list_with_delimiter(prefix or None))
        return list(found["common_prefixes"])

    def page(self, prefix: str, after: str | None) -> list[str]:
        """The first PAGE_OBJECTS paths under a prefix that sort after the path `after`."""

        def attempt() -> list[str]:
            for page in self._store.list(prefix, offset=after, chunk_size=PAGE_OBJECTS):
                return [one["path"] for one in page]
            return []

        return self._request("list", prefix, attempt)

    def get_range(self, path: str, wanted: "tuple[int, int] | SuffixRange") -> Object | None:
        """Read from a start up to an end, or `{"suffix": bytes}` at the end. None if the object is missing."""

        def attempt() -> Object | None:
            try:
                result = self._store.get(path, options={"range": wanted})
            except FileNotFoundError:
                return None
            except BaseError as error:
                # Stores refuse in various ways a range that an object is too short for.
                start = wanted[0] if isinstance(wanted, tuple) else 0
                found = None if is_transient(str(error)) else self.get(path, 0)
                if found is None or found.size > start:
                    raise
                return found
            meta = result.meta
            return Object(meta["size"], bytes(result.bytes()), meta["e_tag"] or "", meta["last_modified"])

        return self._request("read", path, attempt)

    def get(self, path: str, limit: int) -> Object | None:
        """None if it is missing. One that exceeds `limit` comes without data."""

        def attempt() -> Object | None:
            try:
                meta = (result := self._store.get(path)).meta
            except FileNotFoundError:
                return None
            data = bytes(result.bytes()) if meta["size"] <= limit else b""
            return Object(meta["size"], data, meta["e_tag"] or "", meta["last_modified"])

        return self._request("read", path, attempt)

    def put(self, path: str, data: bytes) -> None:
        """Upload in one piece: the parts of an interrupted upload would stay, and cost money."""
        self._request("write", path, lambda: self._store.put(path, data, use_multipart=False))

    def put_if(self, path: str, data: bytes, etag: str | None, guard: Callable[[], None] | None = None) -> bool:
        """Write if the object has this ETag, or with None, if there is no object. Returns whether it now has `data`."""

        def attempt() -> bool:
            try:
                self._store.put(path, data, mode="create" if etag is None else {"e_tag": etag}, use_multipart=False)
            except (AlreadyExistsError, PreconditionError) as error:
                if is_transient(str(error)):
                    raise
                return False
            return True

        if self._request("write", path, attempt, guard):
            return True
        found = self.get(path, len(data))  # a retry is refused if only the first answer was lost
        return found is not None and found.data == data

    def delete(self, paths: Sequence[str], guard: Callable[[], None] | None = None) -> None:
        """Delete objects."""
        self._request("delete from", "", lambda: self._store.delete(list(paths)), guard)

    def _request(
        self, action: str, path: str, attempt: Callable[[], _T], guard: Callable[[], None] | None = None
    ) -> _T:
        failures, deadline = 0, inf
        while True:
            if guard is not None:
                guard()
            try:
                return attempt()
            except (BaseError, OSError, ValueError, NotImplementedError) as error:
                text = str(error)
            failures, deadline = failures + 1, min(deadline, monotonic() + self._timeout)
            patient = monotonic() < deadline and "RequestTimeTooSkewed" not in text  # waiting corrects no clock
            if not (is_transient(text) and (patient or failures < ATTEMPTS_MIN)):
                cause, hint = explain(text)
                failure = StoreError(f"cannot {action} {self.url}{path and '/'}{path}: {cause}", hint=hint)
                failure.transient = is_transient(text)
                raise failure
            sleep(full_jitter(failures, self._rng, base=0.1, cap=2.0))
