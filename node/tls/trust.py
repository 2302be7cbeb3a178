"""Names the CAs that a node trusts and those that vouch for it, so that `doctor` can compare the nodes."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorumlog.node.tls.checking import has_signed, parse_certificates
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.tls import AUTHORITIES_NAME, CERTIFICATE_NAME, TlsFiles


@lru_cache(maxsize=1)
def peer_trust(files: TlsFiles) -> pb.PeerTrust:
    """`files` must have passed `read_checked`."""
    authorities = parse_certificates(files.authorities, AUTHORITIES_NAME)
    chain = parse_certificates(files.certificate, CERTIFICATE_NAME)
    issuers = [one for one in (*authorities, *chain) if any(has_signed(one, signed) for signed in chain)]
    return pb.PeerTrust(trusted=map(_key_hash, authorities), issuers=map(_key_hash, issuers))


def _key_hash(certificate: x509.Certificate) -> bytes:
    """Unlike a fingerprint, this stays the same when a CA is renewed with its old key."""
    return sha256(certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
