"""Errors as HTTP responses."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from quorumlog import errors
from quorumlog.errors import QuorumlogError
from quorumlog.tools.operations.counted import CountedElsewhere
from quorumlog.tools.operations.jobs import JobEnded, UnknownJob
from quorumlog.tools.operations.previews import NotConfirmed, for_forms
from quorumlog.tools.registry.errors import RegistryError


class HttpError(QuorumlogError):
    """A refusal by the console itself."""

    def __init__(self, status: int, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint=hint, code=code)
        self.status = status


class StaleEdit(HttpError):
    """An edit of values that have changed since its sender saw them. `current` has the new ones."""

    def __init__(self, message: str, current: dict[str, object]) -> None:
        super().__init__(409, "STALE_EDIT", message, "nothing was saved; to replace that, save again")
        self.current = current


def invalid(message: str, hint: str = "") -> HttpError:
    """Return the error for bad input."""
    return HttpError(400, "INVALID_REQUEST", message, hint)


def not_found(message: str, hint: str = "") -> HttpError:
    """Return the error for something that has no error code of its own."""
    return HttpError(404, "NOT_FOUND", message, hint)


@contextmanager
def checked_input() -> Iterator[None]:
    """Report the client's refusals of arguments as bad input."""
    try:
        yield
    except QuorumlogError:
        raise
    except ValueError as error:
        raise invalid(str(error)) from None


_STATUSES: Final[dict[int, tuple[type[QuorumlogError], ...]]] = {
    401: (errors.AuthenticationFailed,),
    403: (errors.NotAuthorized,),
    404: (errors.UnknownTopic, errors.UnknownPartition, errors.UnknownGroup, errors.UnknownQueue, UnknownJob),
    409: (errors.TopicExists, errors.QueueExists, errors.GroupNotEmpty, errors.QueueFull, errors.LimitExceeded),
    413: (errors.RecordTooLarge,),
    429: (errors.Throttled,),
    503: (errors.Retriable, errors.Closed),
}


def status_of(error: QuorumlogError) -> int:
    """Return the HTTP status."""
    if isinstance(error, HttpError | RegistryError):
        return error.status
    if isinstance(error, NotConfirmed | CountedElsewhere | JobEnded):
        return 409
    if isinstance(error, errors.AmqpRefused) and error.reply_code == 404:
        return 404
    if isinstance(error, errors.DeliveryFailed):
        return 503 if error.outcome is errors.Outcome.UNKNOWN else status_of(error.batches[0].error)
    if isinstance(error.__cause__, errors.Throttled):
        return 429
    return next((status for status, kinds in _STATUSES.items() if isinstance(error, kinds)), 400)


def error_json(error: QuorumlogError) -> dict[str, object]:
    """Return the body of the response."""
    fields = {"code": error.code, "message": error.message, "hint": error.hint, "outcome": error.outcome.value}
    if isinstance(error, errors.TopicExists | errors.QueueExists):
        fields["hint"] = "choose another name"  # the usual hint names options that only Python and the CLI have
    if isinstance(error, NotConfirmed):
        return {"error": fields | for_forms(error.shown)}
    return {"error": {**fields, **({"current": error.current} if isinstance(error, StaleEdit) else {})}}
