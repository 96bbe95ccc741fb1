"""Errors as HTTP clients see them: a status, a machine-readable kind and a message.

The kind is derived from the category of a SQL error, or from the gRPC status of a rejected call.
Responses never contain tracebacks, file paths or passwords.
"""

import logging
from typing import Any, Final, NamedTuple

import grpc
import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect

from raftsql.auth.authenticator import CallRejected
from raftsql.session.sql.errors import Category, category_of
from raftsql_driver import errors

log = logging.getLogger("raftsql.api")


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


class Translation(NamedTuple):
    """How a category of SQL errors appears over HTTP."""

    status: int
    kind: str
    """The name that the console uses."""
    code: str
    """The code that SQL over HTTP uses, unless the error has a SQLite code."""
    extended_code: str = ""


TRANSLATIONS: Final = {
    Category.RESULT_LOST: Translation(500, "unknown", "RESULT_LOST"),
    Category.OUTCOME_UNKNOWN: Translation(500, "unknown", "OUTCOME_UNKNOWN"),
    Category.BAD_REQUEST: Translation(400, "bad_request", "BAD_REQUEST"),
    Category.NO_STATEMENT: Translation(400, "sql", "SQL_PARSE_ERROR"),
    Category.SEVERAL_STATEMENTS: Translation(400, "sql", "SQL_MANY_STATEMENTS"),
    Category.INVALID_SQL: Translation(400, "sql", "SQL_INPUT_ERROR"),
    Category.UNSUPPORTED: Translation(400, "rejected", "BLOCKED"),
    Category.DUPLICATE: Translation(409, "constraint", "SQLITE_ERROR"),
    Category.CONSTRAINT: Translation(409, "constraint", "SQLITE_ERROR"),
    Category.UNAUTHENTICATED: Translation(401, "expired", "SQLITE_AUTH"),
    Category.PERMISSION_DENIED: Translation(400, "sql", "SQLITE_AUTH"),
    Category.CONFLICT: Translation(409, "serialization", "SQLITE_BUSY", "SQLITE_BUSY_SNAPSHOT"),
    Category.TRANSACTION_LOST: Translation(
        409, "transaction_lost", "SQLITE_ABORT", "SQLITE_ABORT_ROLLBACK"
    ),
    Category.SESSION_EXPIRED: Translation(404, "transaction_lost", "STREAM_EXPIRED"),
    Category.SESSION_NOT_FOUND: Translation(404, "transaction_lost", "STREAM_NOT_FOUND"),
    Category.CHANGES_LOST: Translation(400, "sql", "CHANGES_LOST"),
    Category.OVER_QUOTA: Translation(429, "busy", "BUSY"),
    Category.RESULT_TOO_LARGE: Translation(413, "too_large", "RESULT_TOO_LARGE"),
    Category.EXHAUSTED: Translation(400, "sql", "SQLITE_ERROR"),
    Category.TIMEOUT: Translation(504, "timeout", "SQLITE_BUSY", "SQLITE_BUSY_TIMEOUT"),
    Category.CANCELED: Translation(409, "cancelled", "SQLITE_INTERRUPT"),
    Category.TOO_STALE: Translation(503, "too_stale", "SQLITE_BUSY"),
    Category.UNAVAILABLE: Translation(503, "unavailable", "SQLITE_BUSY"),
    Category.ABORTED: Translation(400, "sql", "SQLITE_ERROR"),
    Category.INTERNAL: Translation(500, "database", "SQLITE_ERROR"),
}
HINTS: Final = {
    Category.RESULT_LOST: "Check the data before you run the statement again.",
    Category.OUTCOME_UNKNOWN: "Check the data before you run the statement again.",
    Category.TRANSACTION_LOST: "The transaction was rolled back. Run it again from the start.",
    Category.CONFLICT: "The transaction was rolled back. Run it again from the start.",
    Category.TIMEOUT: (
        "Nothing was changed. Increase the timeout, or do less work in one statement."
    ),
    Category.UNAVAILABLE: "Nothing was changed. Try again when the cluster has a leader.",
    Category.TOO_STALE: "Allow more staleness, or choose a different consistency level.",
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
            category = category_of(error)
            status, kind, *_ = TRANSLATIONS[category]
            return HttpError(status, kind, str(error), HINTS.get(category, ""))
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
        *_, code, extended = TRANSLATIONS[category_of(error)]
    return ErrorResponse(str(error), code, extended, as_http_error(error).hint)
