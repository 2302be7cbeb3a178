"""Reads and checks the file `mqtt_client_ca`: the CAs of device makers, which only the MQTT port may trust."""

import re
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import starmap
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorumlog.common.acls import DEVICE, MAKER_PATTERN
from quorumlog.common.tls import strict_pem
from quorumlog.node.errors import CertificateUnusable
from quorumlog.node.tls.checking import common_name, explaining, has_signed, parse_certificates
from quorumlog.node.tls.client_ports import is_issued_by
from quorumlog.node.tls.names import DeviceAuthority

FILE_BYTES_MAX: Final = 1 << 20
_BEGIN: Final = b"-----BEGIN CERTIFICATE-----"
_MAKER_LINE: Final = re.compile(rb"#[ \t]*maker[ \t]*:([^\r\n]*)", re.IGNORECASE)
"""Names the maker of the certificates below it. It need not begin a line: joined files may lack the last line end."""


class DeviceCa(NamedTuple):
    """The CAs whose certificates are valid on the MQTT port only."""

    pem: bytes
    """Only the certificates and their makers. The file may also hold a private key."""
    authorities: frozenset[DeviceAuthority]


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
        return _check(path, pem, other_authorities)


def check_stored_copy(content: bytes, source: Path) -> None:
    """Raise CertificateUnusable if a node would refuse the copy of the file that a set-up folder keeps in `source`."""
    with explaining(source, "pass the corrected file to --mqtt-client-ca"):
        _check(source, content, b"")


@lru_cache(maxsize=1)
def _check(path: Path, content: bytes, other_authorities: bytes) -> DeviceCa:
    """Cached, because a node reads the file again and again to notice a change, and checking signatures is slow."""
    parse_certificates(strict_pem(content, path), "the file")
    prefixes: dict[bytes, str] = {}
    pem = b""
    for maker, text in _parts(content):
        certificates = parse_certificates(strict_pem(text, path), f"the part after '# maker: {maker}'")
        if maker is not None:
            pem += f"# maker: {maker}\n".encode()
        prefix = f"{DEVICE}-{maker}:" if maker else f"{DEVICE}:"
        for certificate in certificates:
            name = common_name(certificate.subject)
            if other_authorities and is_issued_by(certificate.public_bytes(Encoding.PEM), other_authorities):
                raise CertificateUnusable(
                    f"ca.crt has the CA {name!r} or its issuer, so its devices could log in at every port: "
                    "take it out of one of the two files"
                )
            if prefixes.setdefault(certificate.public_bytes(Encoding.DER), prefix) != prefix:
                raise CertificateUnusable(f"the CA {name!r} is listed for two makers: take one out")
            pem += certificate.public_bytes(Encoding.PEM)
        _refuse_unrelated(certificates, maker or "")
    return DeviceCa(pem, frozenset(starmap(DeviceAuthority, prefixes.items())))


def _parts(content: bytes) -> Iterator[tuple[str | None, bytes]]:
    """Yield each maker's name with the text below it. Certificates above the first such line have None."""
    unnamed, *named = _MAKER_LINE.split(content.replace(b"\0", b""))  # without its zeros, UTF-16 is ASCII
    if _BEGIN in unnamed:
        yield None, unnamed
    for given, text in zip(named[::2], named[1::2], strict=True):
        maker = given.decode(errors="replace").strip()
        if maker and not re.fullmatch(MAKER_PATTERN, maker):
            raise CertificateUnusable(
                f"{maker[:60]!r} is not a maker's name: use up to 32 lower-case letters, digits and '-'"
            )
        yield maker, text


def _refuse_unrelated(certificates: list[x509.Certificate], maker: str) -> None:
    """Each needs a line of its own, or a CA that is appended to the file would join the last maker unnoticed.

    CAs are related if one has signed the other, as a root its intermediates or its successor, or if they have one key.
    """
    by_subject = defaultdict[x509.Name, list[x509.Certificate]](list)
    for one in certificates:
        by_subject[one.subject].append(one)
    family_of = {_key_of(one): {_key_of(one)} for one in certificates}
    for one in certificates:
        for issuer in by_subject[one.issuer]:
            if has_signed(issuer, one):
                family = family_of[_key_of(one)] | family_of[_key_of(issuer)]
                family_of.update(dict.fromkeys(family, family))
    first = certificates[0]
    for one in certificates:
        if _key_of(one) not in family_of[_key_of(first)]:
            same_line = f"# maker: {maker}".strip()
            raise CertificateUnusable(
                f"the CAs {common_name(first.subject)!r} and {common_name(one.subject)!r} are unrelated, and their "
                f"devices could take each other's names: above the second, put the line '{same_line}' if both are one "
                "maker's, or else '# maker: NAME', which makes its devices device-NAME:..."
            )


def _key_of(certificate: x509.Certificate) -> bytes:
    return certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
