"""The categories of the errors that a SQL session raises.

Every such error is an exception of the driver. Each API has a table with one row per category.
"""

from enum import Enum, auto
from typing import Final

import apsw

from raftsql_common.stored_types import ErrorCode
from raftsql_driver import embedded, errors


class Category(Enum):
    """The cause of an error. A write was not applied, except in the first two categories."""

    RESULT_LOST = auto()
    """The write was applied, but its result is no longer available."""
    OUTCOME_UNKNOWN = auto()

    BAD_REQUEST = auto()
    NO_STATEMENT = auto()
    SEVERAL_STATEMENTS = auto()
    INVALID_SQL = auto()
    """The SQL or its parameters are invalid."""
    UNSUPPORTED = auto()
    DUPLICATE = auto()
    """A UNIQUE or PRIMARY KEY constraint failed."""
    CONSTRAINT = auto()
    """Any other constraint failed."""

    UNAUTHENTICATED = auto()
    PERMISSION_DENIED = auto()

    CONFLICT = auto()
    TRANSACTION_LOST = auto()
    SESSION_EXPIRED = auto()
    SESSION_NOT_FOUND = auto()
    CHANGES_LOST = auto()

    OVER_QUOTA = auto()
    """The user has too much work in progress. A later retry can succeed."""
    RESULT_TOO_LARGE = auto()
    EXHAUSTED = auto()
    """The cluster ran out of disk space or memory."""

    TIMEOUT = auto()
    CANCELED = auto()
    TOO_STALE = auto()
    UNAVAILABLE = auto()
    ABORTED = auto()
    """The statement could not finish for any other reason."""
    INTERNAL = auto()


class SqlSessionError(errors.Error):
    """An error that the session detected itself, rather than the driver or the database."""

    def __init__(self, message: str, category: Category = Category.BAD_REQUEST) -> None:
        super().__init__(message)
        self.category = category


_BY_ERROR_CODE: Final[dict[int | None, Category]] = {
    ErrorCode.PERMISSION_DENIED: Category.PERMISSION_DENIED,
    ErrorCode.TOO_MANY_SESSIONS: Category.OVER_QUOTA,
}

_BY_SQLITE_CODE: Final[dict[int | None, Category]] = {
    apsw.SQLITE_CONSTRAINT_PRIMARYKEY: Category.DUPLICATE,
    apsw.SQLITE_CONSTRAINT_ROWID: Category.DUPLICATE,
    apsw.SQLITE_CONSTRAINT_UNIQUE: Category.DUPLICATE,
    apsw.SQLITE_FULL: Category.EXHAUSTED,
    apsw.SQLITE_NOMEM: Category.EXHAUSTED,
    apsw.SQLITE_ERROR: Category.INVALID_SQL,
    apsw.SQLITE_ERROR_MISSING_COLLSEQ: Category.INVALID_SQL,
}
"""More precise categories for errors whose class says little."""

_BY_CLASS: Final[dict[type, Category]] = {
    errors.ResultLost: Category.RESULT_LOST,
    errors.OutcomeUnknown: Category.OUTCOME_UNKNOWN,
    errors.ProgrammingError: Category.INVALID_SQL,
    errors.DataError: Category.INVALID_SQL,
    errors.NotSupportedError: Category.UNSUPPORTED,
    errors.IntegrityError: Category.CONSTRAINT,
    errors.AuthenticationFailed: Category.UNAUTHENTICATED,
    errors.SerializationFailure: Category.CONFLICT,
    errors.TransactionLost: Category.TRANSACTION_LOST,
    errors.TransactionTimeout: Category.TRANSACTION_LOST,
    errors.ChangesLost: Category.CHANGES_LOST,
    errors.TimedOut: Category.TIMEOUT,
    errors.QueryCancelled: Category.CANCELED,
    errors.TooStale: Category.TOO_STALE,
    errors.Unavailable: Category.UNAVAILABLE,
    errors.OperationalError: Category.ABORTED,
    errors.Error: Category.INTERNAL,
}
"""The category of each exception class. The most specific class applies."""


def category_of(error: errors.Error) -> Category:
    if isinstance(error, SqlSessionError):
        return error.category
    category = next(_BY_CLASS[base] for base in type(error).__mro__ if base in _BY_CLASS)
    if category in (Category.CONSTRAINT, Category.ABORTED, Category.INTERNAL):
        category = _BY_SQLITE_CODE.get(getattr(error, "sqlite_errorcode", None), category)
    return _BY_ERROR_CODE.get(embedded.error_code(error), category)
