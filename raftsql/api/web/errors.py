"""Errors as HTTP clients see them: a status, a machine-readable kind and a message.

The kind is derived from the class of a driver error, or from the gRPC status of a rejected call.
Responses never contain tracebacks, file paths or passwords.
"""

from __future__ import annotations

import logging
from typing import Any, Final

import grpc
import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from raftsql.auth.authenticator import CallRejected
from raftsql_driver import errors

log = logging.getLogger("raftsql.http")


class HttpError(Exception):
    """An error response.

    `hint` suggests a next step, unless the message already includes a suggestion.
    """

    start: int | None = None
    end: int | None = None
    """The end of the range of SQL text that caused the error, or None if the range is unknown."""

    def __init__(self, status: int, kind: str, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.kind = kind
        self.hint = hint

    def as_json(self) -> dict[str, Any]:
        """Return the error in the JSON format that the console expects."""
        span = {"start": self.start, "end": self.end}
        return {"kind": self.kind, "message": str(self), "hint": self.hint, **span}


def bad_request(message: str) -> HttpError:
    return HttpError(400, "bad_request", message)


def busy(message: str) -> HttpError:
    return HttpError(429, "busy", message)


ERROR_KINDS: Final[tuple[tuple[type[errors.Error], int, str, str, str], ...]] = (
    (errors.ResultLost, 500, "unknown", "RESULT_LOST", ""),
    (errors.OutcomeUnknown, 500, "unknown", "OUTCOME_UNKNOWN", ""),
    (errors.TransactionLost, 409, "transaction_lost", "SQLITE_ABORT", "SQLITE_ABORT_ROLLBACK"),
    (errors.TransactionTimeout, 409, "transaction_lost", "SQLITE_ABORT", "SQLITE_ABORT_ROLLBACK"),
    (errors.SerializationFailure, 409, "serialization", "SQLITE_BUSY", "SQLITE_BUSY_SNAPSHOT"),
    (errors.QueryCancelled, 409, "cancelled", "SQLITE_INTERRUPT", ""),
    (errors.TimedOut, 504, "timeout", "SQLITE_BUSY", "SQLITE_BUSY_TIMEOUT"),
    (errors.TooStale, 503, "too_stale", "SQLITE_BUSY", ""),
    (errors.ChangesLost, 400, "sql", "CHANGES_LOST", ""),
    (errors.AuthenticationFailed, 401, "expired", "SQLITE_AUTH", ""),
    (errors.Unavailable, 503, "unavailable", "SQLITE_BUSY", ""),
    (errors.NotSupportedError, 400, "rejected", "BLOCKED", ""),
    (errors.IntegrityError, 409, "constraint", "SQLITE_ERROR", ""),
    (errors.ProgrammingError, 400, "sql", "SQL_INPUT_ERROR", ""),
    (errors.DataError, 400, "sql", "SQL_INPUT_ERROR", ""),
    (errors.OperationalError, 400, "sql", "SQLITE_ERROR", ""),
    (errors.Error, 500, "database", "SQLITE_ERROR", ""),
)
"""The table that translates driver errors to HTTP errors. The first row with a matching class
applies. Each row contains the exception class, the HTTP status, the error kind, and a default code
and extended code for errors that have no SQLite code."""
HINTS: Final = {
    "unknown": "Check the data before you run the statement again.",
    "transaction_lost": "The transaction was rolled back. Run it again from the start.",
    "serialization": "The transaction was rolled back. Run it again from the start.",
    "timeout": "Nothing was changed. Increase the timeout, or do less work in one statement.",
    "unavailable": "Nothing was changed. Try again when the cluster has a leader.",
    "too_stale": "Allow more staleness, or choose a different consistency level.",
}
STATUSES: Final = {
    grpc.StatusCode.INVALID_ARGUMENT: (400, "bad_request"),
    grpc.StatusCode.UNAUTHENTICATED: (401, "expired"),
    grpc.StatusCode.PERMISSION_DENIED: (403, "forbidden"),
    grpc.StatusCode.RESOURCE_EXHAUSTED: (429, "busy"),
    grpc.StatusCode.UNAVAILABLE: (503, "unavailable"),
    grpc.StatusCode.DEADLINE_EXCEEDED: (504, "timeout"),
    grpc.StatusCode.FAILED_PRECONDITION: (409, "conflict"),
}
"""The HTTP status and the kind for each gRPC status of a rejected call."""


def as_http_error(error: Exception) -> HttpError:
    """Convert any error to an HttpError. An unexpected error is logged, and its text is hidden."""
    match error:
        case HttpError():
            return error
        case CallRejected():
            status, kind = STATUSES.get(error.status, (500, "failed"))
            return HttpError(status, kind, str(error))
        case errors.Error():
            _, status, kind, *_ = next(row for row in ERROR_KINDS if isinstance(error, row[0]))
            return HttpError(status, kind, str(error), HINTS.get(kind, ""))
        case HTTPException():
            return HttpError(error.status_code, "not_found", error.detail)
        case ClientDisconnect():
            return HttpError(400, "gone", "the client disconnected")
        case _:
            log.error("a request failed: %s", type(error).__name__, exc_info=error)
            return HttpError(500, "failed", "the request failed; see the node's log")


class ErrorResponse(msgspec.Struct, omit_defaults=True):
    """The JSON body of an error. `hint` suggests a next step, unless `message` includes one."""

    message: str
    code: str
    extended_code: str = ""
    hint: str = ""
    error: str = ""
    """A copy of `message`, which Hrana clients expect if a whole request fails."""


def error_body(error: errors.Error | HttpError) -> ErrorResponse:
    """Return the JSON body for an error.

    For an error from SQLite, `code` is the extended code, such as SQLITE_CONSTRAINT_UNIQUE.
    Applications that were written for libSQL test for it, and its clients expose only `code`.
    """
    if isinstance(error, HttpError):
        code, extended = error.kind.upper(), ""
    elif number := getattr(error, "sqlite_errorcode", 0):
        code = error.sqlite_errorname
        extended = code if number > 0xFF else ""
    else:
        *_, code, extended = next(row for row in ERROR_KINDS if isinstance(error, row[0]))
    return ErrorResponse(str(error), code, extended, as_http_error(error).hint)
