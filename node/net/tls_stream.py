"""TLS in memory. asyncio's own would hide unfinished handshakes and unsent bytes from the node's limits."""

import ssl
from collections import OrderedDict
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, NamedTuple

from quorumlog.common.scratch_files import ScratchFiles
from quorumlog.common.tls import TlsFiles
from quorumlog.node.tls.names import DeviceAuthority


class _Verified(NamedTuple):
    """What a full handshake has shown of a client's certificate."""

    ends_at: float
    """When the first certificate of its chain expires, in seconds since 1970."""
    device_prefix: str


RESUMABLE_MAX: Final = 32_768
"""More than the 20,480 sessions that OpenSSL keeps."""
_resumable = OrderedDict[tuple[bytes, bool], _Verified]()
"""By fingerprint and whether the port takes devices, oldest first. TLS 1.2 resumes sessions even without tickets."""


class TlsStream:
    """One connection. After each call, send what `output` returns. With `server_name` it is the client's end.

    With `certificates_optional`, a client may show a certificate although none is required. `device_authorities` are
    trusted beside those of `files`.
    """

    def __init__(
        self,
        files: TlsFiles,
        certificates_required: bool,
        *,
        http2: bool = False,
        server_name: str | None = None,
        certificates_optional: bool = False,
        device_authorities: frozenset[DeviceAuthority] = frozenset(),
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

    def check_client(self, now_seconds: float) -> str:
        """After the handshake, return the prefix of a device's name, or "" for any other client. Raises ssl.SSLError.

        OpenSSL does not check a certificate again when a session is resumed, so this does.
        """
        certificate = self.certificate()
        if certificate is None:
            return ""
        key = sha256(certificate).digest(), bool(self._device_authorities)
        if not self._tls.session_reused:
            verified = self._verified_chain()
            if self._tls.version() == "TLSv1.2" or not self._device_authorities:  # devices get no tickets
                _resumable[key] = verified
                _resumable.move_to_end(key)
            if len(_resumable) > RESUMABLE_MAX:
                _resumable.popitem(last=False)
        elif key in _resumable:
            verified = _resumable[key]
        elif self._device_authorities:
            raise ssl.SSLError("a resumed session is too old")
        else:
            verified = _Verified(_ends_at(self._tls.getpeercert()), "")
        if self._tls.session_reused and now_seconds > verified.ends_at:
            raise ssl.SSLError("the certificate of a resumed session has expired")
        return verified.device_prefix

    def _verified_chain(self) -> _Verified:
        """Only the chain tells a device's maker. The name of its issuer would prove nothing."""
        # The public method returns only DER, and a second parser might refuse a certificate that OpenSSL has accepted.
        chain = self._tls._sslobj.get_verified_chain()  # type: ignore[attr-defined]
        prefixes = dict(self._device_authorities)
        in_der = (ssl.PEM_cert_to_DER_cert(one.public_bytes()) for one in (chain if prefixes else ()))
        prefix = next((prefixes[one] for one in in_der if one in prefixes), "")
        return _Verified(min(_ends_at(one.get_info()) for one in chain), prefix)

    def certificate(self) -> bytes | None:
        """The other side's certificate in DER, if it has shown one."""
        return self._tls.getpeercert(binary_form=True)

    def dns_names(self) -> list[str]:
        """The DNS names in the other side's certificate."""
        certificate: Any = self._tls.getpeercert() or {}
        return [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]


def _ends_at(certificate: Any) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


@lru_cache(maxsize=8)
def _context(
    files: TlsFiles,
    verify_mode: ssl.VerifyMode,
    device_authorities: frozenset[DeviceAuthority],
    http2: bool,
    is_server: bool,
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
        context.load_verify_locations(cadata=b"".join(sorted(one.certificate for one in device_authorities)))
        context.options |= ssl.OP_NO_TICKET  # a ticket does not say which CA has verified it
        context.num_tickets = 0
    load_certificate(context, files)
    return context


def load_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    """Make the context present this certificate. Raises ssl.SSLError."""
    # `ssl` loads keys only from files, and those in the tls folder may have changed since they were validated.
    with ScratchFiles() as scratch:
        context.load_cert_chain(scratch.create(files.certificate + b"\n" + files.key))
