"""The folder from which nodes and clients take what TLS needs. Its names are those of a Kubernetes secret."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

AUTHORITIES_NAME: Final = "ca.crt"
CERTIFICATE_NAME: Final = "tls.crt"
KEY_NAME: Final = "tls.key"


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """What such a folder has held at one time, all of it PEM.

    Args:
        authorities: the certificates of all whose signature is believed.
        certificate: one's own, and behind it those that lead to an authority. Empty, as the key, for a client that
            shows none.
        key: its private key.
    """

    authorities: bytes
    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)


def read_tls(folder: Path) -> TlsFiles:
    """Read a folder, in which certificate and key may be missing together. Raises OSError."""
    authorities = (folder / AUTHORITIES_NAME).read_bytes()
    certificate, key = folder / CERTIFICATE_NAME, folder / KEY_NAME
    if not certificate.exists() and not key.exists():
        return TlsFiles(authorities)
    return TlsFiles(authorities, certificate.read_bytes(), key.read_bytes())
