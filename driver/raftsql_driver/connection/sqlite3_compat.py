"""The parts of a connection that exist for compatibility with `sqlite3.Connection`.

This module provides the exception attributes, the limits and the trace callback. The module also
has stubs for the methods that raftsql can't support because the database is not in the
application's process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NoReturn

from raftsql_driver import errors
from raftsql_driver.connection.state import ConnectionState
from raftsql_driver.constants import LIMITS, SQLITE_LIMIT_SQL_LENGTH, SQLITE_LIMIT_VARIABLE_NUMBER


def _needs_local_file(name: str, alternative: str) -> Callable[..., NoReturn]:
    def method(self: ConnectionState, *_: object, **__: object) -> NoReturn:
        """Raise NotSupportedError, because this sqlite3 method needs a local database."""
        self._check_open()
        raise errors.NotSupportedError(
            f"{name}() is not supported: the database is on the cluster's nodes, not in this"
            f" process; {alternative}"
        )

    return method


class Sqlite3Compat(ConnectionState):
    """Adds sqlite3's attributes and methods to a connection."""

    Warning = errors.Warning
    Error = errors.Error
    InterfaceError = errors.InterfaceError
    DatabaseError = errors.DatabaseError
    DataError = errors.DataError
    OperationalError = errors.OperationalError
    IntegrityError = errors.IntegrityError
    InternalError = errors.InternalError
    ProgrammingError = errors.ProgrammingError
    NotSupportedError = errors.NotSupportedError
    OutcomeUnknown = errors.OutcomeUnknown
    SerializationFailure = errors.SerializationFailure

    _trace: Callable[[str], Any] | None = None
    _limits: Mapping[int, int] = MappingProxyType({})
    """The limits that `setlimit` has lowered."""

    def set_trace_callback(self, callback: Callable[[str], Any] | None, /) -> None:
        """Register a function that is called with the SQL of each statement.

        The function is also called for the BEGIN, COMMIT and ROLLBACK statements that the driver
        issues implicitly.

        Args:
            callback: The function to call, or None to stop tracing.
        """
        self._check_open()
        self._trace = callback

    def _trace_statement(self, sql: str) -> None:
        if self._trace is not None:
            self._trace(sql)

    backup = _needs_local_file("backup", "run `raftsql backup FILE`")
    serialize = _needs_local_file("serialize", "run `raftsql backup FILE`")
    deserialize = _needs_local_file("deserialize", "run `raftsql restore FILE`")
    blobopen = _needs_local_file("blobopen", "read part of a value with substr()")

    def getlimit(self, category: int, /) -> int:
        """Return one of SQLite's run-time limits.

        Args:
            category: A `SQLITE_LIMIT_*` constant.

        Returns:
            The nodes' limit, or the lower value that `setlimit()` has set for this connection.

        Raises:
            ProgrammingError: The category is unknown.
        """
        self._check_open()
        if category not in LIMITS:
            raise errors.ProgrammingError("'category' is out of bounds")
        return self._limits.get(category, LIMITS[category])

    def setlimit(self, category: int, limit: int, /) -> int:
        """Lower the maximum statement length or number of parameters for this connection.

        Args:
            category: `SQLITE_LIMIT_SQL_LENGTH` or `SQLITE_LIMIT_VARIABLE_NUMBER`.
            limit: The new limit, which is capped at the nodes' limit. A negative value changes
                nothing.

        Returns:
            The previous limit.

        Raises:
            NotSupportedError: The category can't be changed for one connection.
            ProgrammingError: The category is unknown.
        """
        previous = self.getlimit(category)
        capped = min(limit, LIMITS[category])
        if limit >= 0 and capped != previous:
            if category not in (SQLITE_LIMIT_SQL_LENGTH, SQLITE_LIMIT_VARIABLE_NUMBER):
                raise errors.NotSupportedError(
                    "this limit cannot be changed for one connection; setlimit() supports only"
                    " SQLITE_LIMIT_SQL_LENGTH and SQLITE_LIMIT_VARIABLE_NUMBER"
                )
            self._limits = {**self._limits, category: capped}
        return previous

    def _check_sql(self, sql: str) -> str:
        """Check the type and length of the application's SQL, and return it as a plain str."""
        if type(sql) is not str:
            if not isinstance(sql, str):
                raise errors.InvalidType(f"SQL must be a str, not {errors.describe_type(sql)}")
            sql = str(sql)
        limit = self._limits.get(SQLITE_LIMIT_SQL_LENGTH)
        if limit is not None and len(sql.encode(errors="replace")) > limit:
            raise errors.DataError("query string is too large")
        return sql

    def _check_parameter_count(self, values: Any) -> None:
        limit = self._limits.get(SQLITE_LIMIT_VARIABLE_NUMBER)
        if limit is not None and values and len(values) > limit:
            raise errors.OperationalError("too many SQL variables")
