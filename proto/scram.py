"""Salted password hashes in SCRAM's form (RFC 5802). As in Kafka, passwords are UTF-8 without SASLprep."""

import hashlib
import hmac
import secrets
from collections.abc import Sequence
from typing import Final

from quorumlog.proto import client_pb2 as pb

HASHES: Final = {"SCRAM-SHA-256": "sha256", "SCRAM-SHA-512": "sha512"}
IMPORTED_HASHES: Final = {f"rabbit_password_hashing_{name}": name for name in ("sha256", "sha512", "md5")}
"""RabbitMQ's hash(salt + password), kept in `stored_key`. It can check only a plain password."""
IMPORTED_SALT_BYTES: Final = 4
SALT_BYTES_MAX: Final = 256
ITERATIONS_MIN: Final = 4096
ITERATIONS: Final = 16_384
"""The default, and the most that Kafka allows."""
SALT_BYTES: Final = 24
PASSWORD_BYTES_MAX: Final = 1024
KEEP_PREVIOUS_MS_MAX: Final = 365 * 86_400_000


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


def hash_password(password: bytes, like: Sequence[pb.ScramCredential] = ()) -> list[pb.ScramCredential]:
    """Return a credential for each mechanism, with the salts and iterations of `like`. Slow: keep it off the loop."""
    salts = {mechanism: (secrets.token_bytes(SALT_BYTES), ITERATIONS) for mechanism in HASHES}
    salts |= {one.mechanism: (one.salt, one.iterations) for one in like}
    return [_derive(mechanism, password, *salts[mechanism]) for mechanism in HASHES]


def matches(credential: pb.ScramCredential, password: bytes) -> bool:
    """Check a password. Slow: keep it off the event loop."""
    if name := IMPORTED_HASHES.get(credential.mechanism):
        # A quick answer would show that the user exists.
        _derive("SCRAM-SHA-256", password, credential.salt, ITERATIONS)
        digest = hashlib.new(name, credential.salt + password).digest()
        # RabbitMQ can store the hash of an empty password, but never accepts it.
        return bool(password) and hmac.compare_digest(digest, credential.stored_key)
    derived = _derive(credential.mechanism, password, credential.salt, credential.iterations)
    return hmac.compare_digest(derived.stored_key, credential.stored_key)


def are_valid(credentials: Sequence[pb.ScramCredential]) -> bool:
    """Whether a user can have these: at most one for each mechanism, and an imported hash only as the first."""
    usable = {one.mechanism for one in credentials if _is_valid(one)}
    return 0 < len(usable) == len(credentials) and all(one.mechanism in HASHES for one in credentials[1:])


def _is_valid(one: pb.ScramCredential) -> bool:
    if name := IMPORTED_HASHES.get(one.mechanism):
        sizes = len(one.salt), len(one.stored_key), len(one.server_key)
        return sizes == (IMPORTED_SALT_BYTES, hashlib.new(name).digest_size, 0)
    return (
        one.mechanism in HASHES
        and ITERATIONS_MIN <= one.iterations <= ITERATIONS
        and 0 < len(one.salt) <= SALT_BYTES_MAX
        and len(one.stored_key) == len(one.server_key) == hashlib.new(HASHES[one.mechanism]).digest_size
    )
