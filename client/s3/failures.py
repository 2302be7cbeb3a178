"""What the failure of a request to S3 means. obstore gives the details only as text."""

import os
import re

from quorumlog.s3.settings import without_secrets

_CODE = re.compile(r"(?:<Code>|\(code: )(\w{1,64})[<)]")  # the second form is for one key of a bulk delete
_STATUS = re.compile(r"status code: (\d{3})")
_BROKEN_EXCHANGE = re.compile(r"HTTP error|HttpError|invalid \w+ response|MissingEtag")
_TRANSIENT_CODES = re.compile(
    # Throttling and time-outs, as in the AWS SDKs. Many come with status 400 or 403.
    r"\w*Throttl\w*|\w*LimitExceeded\w*|SlowDown|TooManyRequests\w*|ProvisionedThroughputExceededException"
    r"|RequestTimeout\w*|InternalError|ServiceUnavailable|IDPCommunicationError"
    # An earlier attempt is still running.
    r"|PriorRequestNotComplete|TransactionInProgressException|OperationAborted|ConditionalRequestConflict"
    # The request was damaged or delayed on its way.
    r"|BadDigest|IncompleteBody|XAmzContent\w+Mismatch|RequestTimeTooSkewed|RequestExpired"
)
_REFUSED_KEYS = {"ExpiredToken", "InvalidToken", "TokenRefreshRequired", "InvalidAccessKeyId", "SignatureDoesNotMatch"}
_EXPIRED = "the credentials have expired", "renew them, then run the command again"
_WRONG_REGION = "the bucket is in another region", "set AWS_REGION to the bucket's region"
_CAUSES = {
    "NoSuchBucket": ("the bucket does not exist", "create it, or check its name and AWS_ENDPOINT_URL"),
    "InvalidAccessKeyId": ("the access key is unknown", "check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL"),
    "SignatureDoesNotMatch": ("the secret key is wrong", "check AWS_SECRET_ACCESS_KEY"),
    "ExpiredToken": _EXPIRED,
    "TokenRefreshRequired": _EXPIRED,
    "InvalidToken": ("the session token is not valid", "check AWS_SESSION_TOKEN"),
    "AccessDenied": (
        "access is denied",
        "check the bucket's name; allow s3:ListBucket, s3:GetObject and, to write, s3:PutObject and s3:DeleteObject",
    ),
    "RequestTimeTooSkewed": ("this machine's clock is wrong", "set the clock"),
    "InvalidObjectState": ("the file is in cold storage", "move the files to a storage class that can be read at once"),
    "NotImplemented": ("the store lacks a feature, such as conditional writes", "update it, or use a local folder"),
    "AuthorizationHeaderMalformed": _WRONG_REGION,
    "PermanentRedirect": _WRONG_REGION,
}


def is_transient(text: str) -> bool:
    """Whether the same request may succeed later."""
    if (code := _CODE.search(text)) and _TRANSIENT_CODES.fullmatch(code[1]):
        return True
    if status := _STATUS.search(text):
        return status[1] in ("408", "429") or (status[1].startswith("5") and status[1] != "501")
    return bool(_BROKEN_EXCHANGE.search(text)) and "InvalidCertificate" not in text


def needs_new_keys(text: str) -> bool:
    """Whether the credentials have expired, were withdrawn, or are wrong."""
    code = _CODE.search(text)
    return code is not None and code[1] in _REFUSED_KEYS


def explain(text: str) -> tuple[str, str]:
    """Return the cause and the fix. Of a response only the code is shown: the rest may repeat a token."""
    hint = "check AWS_ENDPOINT_URL, AWS_REGION and the store, then run the command again"
    if code := _CODE.search(text):
        return _CAUSES.get(code[1], (f"the store answered {code[1]}", hint))
    if status := _STATUS.search(text):
        return f"the store answered with HTTP status {status[1]}", hint
    if "InvalidCertificate" in text:
        return "the store's certificate is not trusted", "check the host's name, or set SSL_CERT_FILE to its authority"
    if "ConnectionRefused" in text:
        return "the store refuses connections", hint
    if "TimedOut" in text:
        return "the store did not answer in time", f"raise --timeout, or {hint}"
    return without_secrets(text.partition("\n")[0], os.environ)[:300], hint
