"""A bucket's URL and the `AWS_*` variables, checked before any request. No message repeats what may be a secret."""

import re
from collections.abc import Mapping
from typing import NamedTuple, override

from quorumlog.s3.errors import StoreError

_URL = re.compile(r"(?i:s3)://([A-Za-z0-9][A-Za-z0-9._-]{0,254})(?:/([^?#\\]*))?")
_ENDPOINT = re.compile(r"https?://(?:[\w.-]+|\[[0-9a-fA-F:]+\])(?::([0-9]{1,5}))?(?:/[\w./-]*)?", re.ASCII)
_ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first one that is set counts."""
_KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_SECRETS = (*_KEYS, "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64")
_CREDENTIALS = (
    _KEYS,
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
)


class BucketUrl(NamedTuple):
    """A folder in a bucket."""

    bucket: str
    prefix: str

    @override
    def __str__(self) -> str:
        return f"s3://{self.bucket}/{self.prefix}".rstrip("/")


def parse_url(text: str) -> BucketUrl | None:
    """None unless the text is `s3://BUCKET` or `s3://BUCKET/PREFIX`."""
    if (match := _URL.fullmatch(text := text.strip())) is None or not text.isprintable():
        return None
    parts = [part for part in (match[2] or "").split("/") if part]
    return None if {".", ".."} & set(parts) else BucketUrl(match[1], "/".join(parts))


def endpoint_of(environment: Mapping[str, str]) -> str | None:
    """The store's address; None for AWS."""
    return next((environment[name] for name in _ENDPOINTS if name in environment), None)


def allows_http(environment: Mapping[str, str]) -> bool:
    """Whether the endpoint may be without TLS."""
    return environment.get("AWS_ALLOW_HTTP", "").lower() in ("1", "true", "on", "yes", "y")


def check_environment(environment: Mapping[str, str]) -> None:
    """Raise StoreError for variables with which obstore would panic, or wait for a metadata service in vain."""
    for name in (*_SECRETS, *_ENDPOINTS, "AWS_REGION", "AWS_DEFAULT_REGION"):
        if not re.fullmatch("[!-~]*", environment.get(name, "")):
            raise StoreError(f"{name} has a space, a line break or a non-ASCII character", hint="remove that")
    instance_role = environment.get("AWS_EC2_METADATA_DISABLED", "").lower() == "false"
    if not instance_role and not any(all(map(environment.get, names)) for names in _CREDENTIALS):
        hint = f"set {' and '.join(_KEYS)}, or AWS_EC2_METADATA_DISABLED=false to use an EC2 instance's role"
        raise StoreError("there are no credentials for S3; profiles in ~/.aws are not read", hint=hint)
    for name in (name for name in _ENDPOINTS if name in environment):
        if (match := _ENDPOINT.fullmatch(environment[name])) is None or int(match[1] or 0) > 65535:
            raise StoreError(f"{name} is not valid", hint="write https://HOST or https://HOST:PORT, without keys")
        if match[0].startswith("http:") and not allows_http(environment):
            raise StoreError(f"{name} is without TLS", hint="use https://, or set AWS_ALLOW_HTTP=true")


def without_secrets(text: str, environment: Mapping[str, str]) -> str:
    """Remove keys and tokens, also from the queries of URLs."""
    for secret in sorted(filter(None, map(environment.get, _SECRETS)), key=len, reverse=True):
        text = text.replace(secret, "***")
    return re.sub(r"\?\S+", "", text)
