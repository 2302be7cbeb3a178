"""The lock of a folder in a bucket: an object that its holder keeps rewriting, and that expires otherwise."""

import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from quorumlog.s3.errors import StoreError
from quorumlog.s3.objects import Object, Objects
from quorumlog.util.clock import monotonic

LEASE_SECONDS = 60.0
RENEW_SECONDS = 10.0
REQUEST_SECONDS = 20.0
"""For requests that need the lock. Each attempt follows a renewal, and so ends before the lease does."""
LOCK = ".lock"
_CLOCK = ".clock"
_LOCK_BYTES = 64


class Lease:
    """Only the store's clock decides on expiry. Methods raise StoreError."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._owner = secrets.token_hex(16).encode()
        self._renewing = threading.Lock()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Take the lock, keep it, and release it."""
        self._acquire()
        stop = threading.Event()
        keeper = threading.Thread(target=self._keep, args=(stop,), name="backup-lease", daemon=True)
        keeper.start()
        try:
            if self._write(None) or self._write(f'"{"0" * 32}"'):
                message = f"the store of {self._objects.url} ignores conditional writes, so backups cannot lock it"
                raise StoreError(message, hint="update it, or back up to a local folder and copy that")
            yield
        finally:
            stop.set()
            keeper.join()
            with suppress(StoreError):  # it is somebody else's, or will expire
                self._objects.delete([LOCK], self.renew)

    def renew(self) -> None:
        """Prove that nobody else has had the lock, and begin a new lease."""
        with self._renewing:
            for _ in range(3):  # a renewal that timed out may still arrive
                lock = self._objects.get(LOCK, _LOCK_BYTES)
                began = monotonic()
                written = lock is not None and lock.data.startswith(self._owner) and self._write(lock.etag)
                if written and monotonic() - began <= REQUEST_SECONDS:  # or retries have used up much of the lease
                    return
        hint = "it stalled, or the lock was deleted; run it again when no other backup is running"
        raise StoreError(f"this command has lost its lock on {self._objects.url}", hint=hint)

    def _acquire(self) -> None:
        lock = self._objects.get(LOCK, _LOCK_BYTES)
        left = 0.0 if lock is None else LEASE_SECONDS - self._age(lock)
        if left > 0 or not self._write(None if lock is None else lock.etag):
            hint = f"wait for it; if it was killed, its lock expires in {left if left > 0 else LEASE_SECONDS:.0f} s"
            raise StoreError(f"another backup command is using {self._objects.url}", hint=hint)

    def _age(self, lock: Object) -> float:
        self._objects.put(_CLOCK, self._owner)
        now = self._objects.get(_CLOCK, _LOCK_BYTES) or lock
        self._objects.delete([_CLOCK])
        return (now.modified - lock.modified).total_seconds()

    def _write(self, etag: str | None) -> bool:
        """The content differs every time, because an ETag may be its hash."""
        return self._objects.put_if(LOCK, self._owner + secrets.token_hex(8).encode(), etag)

    def _keep(self, stop: threading.Event) -> None:
        while not stop.wait(RENEW_SECONDS):
            with suppress(StoreError):  # whatever needs the lock renews it first
                self.renew()
