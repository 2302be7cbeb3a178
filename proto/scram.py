"""Salted password hashes in SCRAM's form (RFC 5802). As in Kafka, passwords are UTF-8 without SASLprep."""

import hashlib
import hmac
import secrets
from typing import Final

from quorumlog.proto import client_pb2 as pb

HASHES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
ITERATIONS_MIN: Final = 4096
ITERATIONS: Final = 16_384
"""The default, and the most that Kafka allows."""
SALT_BYTES: Final = 24
PASSWORD_BYTES_MAX: Final = 1024


def from_salted_password(mechanism: str, salted: bytes, salt: bytes, iterations: int) -> pb.ScramCredential:
    """Derive what a server stores. It is not enough to log in with."""
    name = HASHES[mechanism]
    return pb.ScramCredential(
        mechanism=mechanism,
        salt=salt,
        iterations=iterations,
        stored_key=hashlib.new(name, hmac.digest(salted, b"Client Key", name)).digest(),
        server_key=hmac.digest(salted, b"Server Key", name),
    )


def _derive(mechanism: str, password: bytes, salt: bytes, iterations: int) -> pb.ScramCredential:
    salted = hashlib.pbkdf2_hmac(HASHES[mechanism], password, salt, iterations)
    return from_salted_password(mechanism, salted, salt, iterations)


def hash_password(password: bytes) -> list[pb.ScramCredential]:
    """Return a credential for each mechanism. Slow: keep it off the event loop."""
    return [_derive(mechanism, password, secrets.token_bytes(SALT_BYTES), ITERATIONS) for mechanism in HASHES]


def matches(credential: pb.ScramCredential, password: bytes) -> bool:
    """Check a password. Slow: keep it off the event loop."""
    derived = _derive(credential.mechanism, password, credential.salt, credential.iterations)
    return hmac.compare_digest(derived.stored_key, credential.stored_key)
