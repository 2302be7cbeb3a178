"""Loads a client's TLS folder, and diagnoses failed handshakes, for which gRPC gives almost no detail."""

import asyncio
import contextlib
import logging
import os
import ssl
from typing import Final

from quorumlog.aio.resolving import ips_of, open_first
from quorumlog.aio.rpc.key_types import unsupported_key_type
from quorumlog.common.addresses import split_host_port
from quorumlog.common.paths import user_path
from quorumlog.common.scratch_files import ScratchFiles
from quorumlog.common.tls import AUTHORITIES_NAME, CERTIFICATE_NAME, KEY_NAME, TlsFiles, read_tls
from quorumlog.errors import ConnectionFailed, InvalidRequest

type TlsFolder = str | os.PathLike[str]

VARIABLE: Final = "QUORUMLOG_CLIENT_TLS"
_HANDSHAKE_SECONDS: Final = 2.0
_HOW: Final = f"tls=FOLDER, --tls FOLDER or {VARIABLE}"
_MAKE: Final = "`quorumlog cert FOLDER --client NAME` makes a client's folder"
_REISSUE: Final = "have it reissued for an RSA, P-256 or P-384 key; if the nodes ask for none, keep only ca.crt there"
_WRONG_NAME_CODES: Final = (62, 64)
"""OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH."""

_log = logging.getLogger("quorumlog")


class ClientTls:
    """A client's trusted CAs and its own certificate.

    Raises:
        InvalidRequest: the folder's files cannot be used.
    """

    def __init__(self, folder: TlsFolder, *, for_server: bool = False) -> None:
        self._folder = user_path(folder).absolute()
        try:
            self.files = read_tls(self._folder)
            self.context = self._context_of(self.files)
        except (ssl.SSLError, ValueError) as error:
            raise InvalidRequest(
                f"{self._folder}: {AUTHORITIES_NAME} and {CERTIFICATE_NAME} must be PEM certificates, and "
                f"{KEY_NAME} the matching key without a password: {error}",
                hint=_MAKE,
            ) from error
        except OSError as error:
            raise InvalidRequest(f"cannot read {error.filename}: {error.strerror}", hint=_MAKE) from error
        if not for_server and (key_type := unsupported_key_type(self.files.certificate)):
            # Not an error yet: the key is never used with nodes that ask for no certificate.
            _log.warning("%s; %s", self._unsupported(key_type), _REISSUE)

    def _unsupported(self, key_type: str) -> str:
        return f"{self._folder / CERTIFICATE_NAME} has a key of type {key_type}, which gRPC does not support"

    def look_again(self) -> None:
        """Reload the folder, unless it is half written or missing. A program may outlive its certificate."""
        with contextlib.suppress(OSError, ValueError):
            if (files := read_tls(self._folder)) != self.files:
                self.context, self.files = self._context_of(files), files

    def _context_of(self, files: TlsFiles) -> ssl.SSLContext:
        context = _context()
        context.load_verify_locations(cadata=files.authorities.decode("ascii", "ignore"))
        if files.certificate or files.key:
            try:
                context.load_cert_chain(self._folder / CERTIFICATE_NAME, self._folder / KEY_NAME, password=b"")
            except ssl.SSLError:
                # `ssl` loads keys only from files, and these may need normalizing.
                with ScratchFiles() as scratch:
                    context.load_cert_chain(scratch.create(files.certificate + files.key), password=b"")
        return context

    async def failure(self, address: str) -> ConnectionFailed | None:
        """Try a handshake with `address`, and return its TLS error; None if there is none, or the cause is unclear."""
        try:
            welcome = await _shake_hands(address, self.context)
        except ssl.SSLCertVerificationError as error:
            hint = f"check that {self._folder / AUTHORITIES_NAME} holds the cluster's CA and that both clocks are right"
            if error.verify_code in _WRONG_NAME_CODES:
                hint = "use a host name that is in the certificate, or reissue it: quorumlog cert --node ID=HOST"
            return _failed(address, "tls", f"the certificate of {address} is not trusted: {error.verify_message}", hint)
        except ssl.SSLError as error:
            if error.reason not in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
                return None
            return _failed(address, "tls", f"{address} does not speak TLS", f"connect without {_HOW}")
        except OSError:
            return None
        if welcome:
            return None
        if key_type := unsupported_key_type(self.files.certificate):
            return _failed(address, "auth", self._unsupported(key_type), _REISSUE)
        # gRPC sends no alert, so a proxy with nobody behind it looks the same.
        message = f"{address} closed the connection after the handshake; it probably"
        if not self.files.certificate:
            return _failed(address, "auth", f"{message} wants a certificate: {self._folder} has none", _MAKE)
        hint = f"check whether it has expired, is from another CA, or has no RSA, P-256 or P-384 key; {_MAKE}"
        return _failed(address, "auth", f"{message} rejects the certificate in {self._folder}", hint)


async def lack_of_tls(address: str) -> ConnectionFailed | None:
    """Return the error for a plain-text client, if `address` expects TLS."""
    context = _context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # only a probe: no data is sent or trusted
    try:
        await _shake_hands(address, context)
    except OSError:
        return None
    hint = f"pass a folder with the cluster's ca.crt: {_HOW} (connect() reads that only if it is given no address)"
    return _failed(address, "tls", f"{address} expects TLS", hint)


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # like gRPC, trust an intermediate CA without its root
    context.set_alpn_protocols(["h2"])
    return context


async def _shake_hands(address: str, context: ssl.SSLContext) -> bool:
    """Do a handshake, and return whether the server then sends data. In TLS 1.3, a client finishes its handshake before
    the server has checked its certificate.

    Raises:
        OSError: the handshake has failed, or taken too long.
    """
    host, port = split_host_port(address)
    if not port.isdecimal():
        raise OSError(f"{address} has no port")
    async with asyncio.timeout(_HANDSHAKE_SECONDS):
        reader, writer = await open_first(await ips_of(host, int(port)), int(port), context, host)
        try:
            return bool(await reader.read(1))
        except ssl.SSLError, ConnectionResetError:
            return False
        finally:
            writer.transport.abort()


def _failed(address: str, stage: str, message: str, hint: str) -> ConnectionFailed:
    return ConnectionFailed(message, hint=hint, address=address, stage=stage, refused=True)
