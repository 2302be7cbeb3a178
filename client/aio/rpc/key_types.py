"""Recognizes the keys that Python's `ssl` loads and grpcio does not verify.

grpcio has no option for its signature algorithms. The client has no X.509 library, so it looks for the DER bytes with
which a public key of each type begins (RFC 5480 and RFC 8410).
"""

from base64 import b64decode
from typing import Final

_ON_CURVE: Final = "06072a8648ce3d0201"
_UNSUPPORTED: Final = {
    "Ed25519": "302a300506032b6570032100",
    "Ed448": "3043300506032b6571033a00",
    "P-521": _ON_CURVE + "06052b81040023",
    "P-224": _ON_CURVE + "06052b81040021",
    "secp256k1": _ON_CURVE + "06052b8104000a",
    "Brainpool": _ON_CURVE + "06092b24030302080101",
}


def unsupported_key_type(certificates: bytes) -> str | None:
    """Name the key of the first PEM certificate, if it is one of these."""
    first = b64decode(certificates.partition(b"-----BEGIN CERTIFICATE-----")[2].partition(b"-----")[0])
    return next((name for name, start in _UNSUPPORTED.items() if bytes.fromhex(start) in first), None)
