"""Reads and checks the file `mqtt_client_ca`: the CAs of device makers, which only the MQTT port may trust."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding

from quorumlog.node.errors import CertificateUnusable
from quorumlog.node.tls.checking import common_name, explaining, parse_certificates
from quorumlog.node.tls.client_ports import is_issued_by

FILE_BYTES_MAX: Final = 1 << 20


class DeviceCa(NamedTuple):
    """The CAs whose certificates are valid on the MQTT port only."""

    pem: bytes
    certificates: frozenset[bytes]
    """Each in DER."""


def read_device_ca(path: Path, other_authorities: bytes) -> DeviceCa:
    """Read the file. Raises CertificateUnusable if it is invalid, or if the node's other ports trust one of its CAs.

    `other_authorities` are the CAs that those ports trust, in PEM.
    """
    # `explaining` turns a failure into CertificateUnusable, with the path and this advice.
    with explaining(path, "mqtt_client_ca needs the certificates of the CAs that have signed the devices"):
        with path.open("rb") as file:
            pem = file.read(FILE_BYTES_MAX + 1)
        if len(pem) > FILE_BYTES_MAX:
            raise CertificateUnusable(f"it has more than {FILE_BYTES_MAX} bytes")
        return _check(pem, other_authorities)


@lru_cache(maxsize=1)
def _check(pem: bytes, other_authorities: bytes) -> DeviceCa:
    """Cached, because a node reads the file again and again to notice a change, and checking signatures is slow."""
    certificates = parse_certificates(pem, "the file")
    for certificate in certificates:
        if other_authorities and is_issued_by(certificate.public_bytes(Encoding.PEM), other_authorities):
            raise CertificateUnusable(
                f"ca.crt has the CA {common_name(certificate.subject)!r} or its issuer, so its devices could log in "
                "at every port: take it out of one of the two files"
            )
    return DeviceCa(pem, frozenset(certificate.public_bytes(Encoding.DER) for certificate in certificates))
