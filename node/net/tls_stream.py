"""TLS in memory. asyncio's own would hide unfinished handshakes and unsent bytes from the node's limits."""

from __future__ import annotations

import os
import ssl
import tempfile
from contextlib import suppress
from functools import lru_cache
from typing import Any

from quorumlog.proto.tls import TlsFiles


class TlsStream:
    """One connection. After each call, send what `output` returns. With `server_name` it is the client's end."""

    def __init__(
        self, files: TlsFiles, certificates_required: bool, *, http2: bool = False, server_name: str | None = None
    ) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        context = _context(files, certificates_required, http2, is_server := server_name is None)
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, server_name)
        self.has_input = False
        self.established = False
        self.ended = False

    def decrypt(self, data: bytes) -> bytes:
        """Return the plain text that `data` completes. Raises ssl.SSLError."""
        self.has_input |= bool(data)
        self._incoming.write(data)
        chunks = []
        with suppress(ssl.SSLWantReadError):
            if not self.established:
                self._tls.do_handshake()
                self.established = True
            while chunk := self._tls.read(1 << 14):
                chunks.append(chunk)
            self.ended = True
        return b"".join(chunks)

    def output(self, plain: bytes = b"") -> bytes:
        """Return pending handshake messages and alerts, followed by `plain` encrypted."""
        chunks = [self._outgoing.read()]
        view = memoryview(plain)
        step = 1 << 14
        for start in range(0, len(view), step):  # a MemoryBIO never shrinks
            self._tls.write(view[start : start + step])
            chunks.append(self._outgoing.read())
        return b"".join(chunks)

    def common_name(self) -> str | None:
        """The name in the client's certificate, which may be empty; None without a certificate."""
        certificate: Any = self._tls.getpeercert()
        if not certificate:
            return None
        return next((value for part in certificate["subject"] for key, value in part if key == "commonName"), "")

    def certificate(self) -> bytes | None:
        """The other side's certificate in DER, if it has shown one."""
        return self._tls.getpeercert(binary_form=True)

    def dns_names(self) -> list[str]:
        """The DNS names in the other side's certificate."""
        certificate: Any = self._tls.getpeercert() or {}
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]


@lru_cache(maxsize=8)
def _context(files: TlsFiles, certificates_required: bool, http2: bool, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # like gRPC, trust an intermediate CA without its root
    if http2:
        context.set_alpn_protocols(["h2"])
    context.options |= ssl.OP_NO_RENEGOTIATION
    if certificates_required:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=files.authorities.decode("ascii", "ignore"))
    load_certificate(context, files)
    return context


def load_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Make the context present this certificate. Raises ssl.SSLError."""
    # `ssl` loads keys only from files, and those in the tls folder may have changed since they were validated.
    in_memory = hasattr(os, "memfd_create")
    with os.fdopen(os.memfd_create("tls"), "wb") if in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(files.certificate + b"\n" + files.key)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}" if in_memory else file.name)
