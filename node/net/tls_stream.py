"""TLS in memory. asyncio's own would hide unfinished handshakes and unsent bytes from the node's limits."""

from __future__ import annotations

import os
import ssl
import tempfile
from collections import OrderedDict
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final

from quorumlog.common.tls import TlsFiles

RESUMABLE_MAX: Final = 32_768
"""More than the 20,480 sessions that OpenSSL keeps."""
_resumable = OrderedDict[bytes, bool]()
"""The result of `is_device` by fingerprint, oldest first. TLS 1.2 resumes sessions even without tickets."""


class TlsStream:
    """One connection. After each call, send what `output` returns. With `server_name` it is the client's end.

    With `certificates_optional`, a client may show a certificate although none is required. `device_authorities` are
    trusted beside those of `files`; each is a certificate in DER.
    """

    def __init__(
        self,
        files: TlsFiles,
        certificates_required: bool,
        *,
        http2: bool = False,
        server_name: str | None = None,
        certificates_optional: bool = False,
        device_authorities: frozenset[bytes] = frozenset(),
    ) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._device_authorities = device_authorities
        verify_mode = ssl.CERT_OPTIONAL if certificates_optional else ssl.CERT_NONE
        if certificates_required:
            verify_mode = ssl.CERT_REQUIRED
        is_server = server_name is None
        context = _context(files, verify_mode, device_authorities, http2, is_server)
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

    def is_device(self) -> bool:
        """Whether one of `device_authorities` has verified the client. The name of its issuer would prove nothing."""
        certificate = self.certificate()
        if certificate is None or not self._device_authorities:
            return False
        fingerprint = sha256(certificate).digest()
        chain = self._tls._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # public from Python 3.13 on
        if not chain:  # the session was resumed
            if fingerprint not in _resumable:
                raise ssl.SSLError("a resumed session is too old")
            return _resumable[fingerprint]
        is_device = any(ssl.PEM_cert_to_DER_cert(one.public_bytes()) in self._device_authorities for one in chain)
        if self._tls.version() == "TLSv1.2":
            _resumable[fingerprint] = is_device
            _resumable.move_to_end(fingerprint)
            if len(_resumable) > RESUMABLE_MAX:
                _resumable.popitem(last=False)
        return is_device

    def certificate(self) -> bytes | None:
        """The other side's certificate in DER, if it has shown one."""
        return self._tls.getpeercert(binary_form=True)

    def dns_names(self) -> list[str]:
        """The DNS names in the other side's certificate."""
        certificate: Any = self._tls.getpeercert() or {}
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]


@lru_cache(maxsize=8)
def _context(
    files: TlsFiles, verify_mode: ssl.VerifyMode, device_authorities: frozenset[bytes], http2: bool, is_server: bool
) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.hostname_checks_common_name = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # like gRPC, trust an intermediate CA without its root
    if http2:
        context.set_alpn_protocols(["h2"])
    context.options |= ssl.OP_NO_RENEGOTIATION
    if verify_mode != ssl.CERT_NONE:
        context.verify_mode = verify_mode
        if files.authorities:
            context.load_verify_locations(cadata=files.authorities.decode("ascii", "ignore"))
    if device_authorities:
        context.load_verify_locations(cadata=b"".join(sorted(device_authorities)))
        context.options |= ssl.OP_NO_TICKET  # a ticket does not say which CA has verified it
        context.num_tickets = 0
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
