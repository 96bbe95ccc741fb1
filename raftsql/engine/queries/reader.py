"""Runs clients' queries on a read-only connection, and encodes the rows in pages.

Each row is encoded as soon as it is fetched, so memory never holds a whole result, or a page of
Python objects. SQLite decides what counts as a query: an EXPLAIN, or a read-only statement that has
result columns.
"""

import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from raftsql.engine.changes import watched
from raftsql.engine.errors import (
    StateMachineStopped,
    code_of,
    corruption_hint,
    fatal_error_for,
    invalid_text,
    is_checksum_failure,
    position_of,
    with_code,
)
from raftsql.engine.functions.registry import FunctionHost
from raftsql.engine.sqlite import connection, system_tables
from raftsql.engine.sqlite.authorizer import DENY, OK, authorize_query, covers_all_columns, uses_of
from raftsql.engine.sqlite.connection import QUERY_CACHE_SIZE, ConnectionKind, open_connection
from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.engine.statements import like
from raftsql.raft.messages import Position
from raftsql.sql.access import READS, Permissions, fold_name
from raftsql.sql.references import joined_tables
from raftsql_common.stored_types import Column, ErrorCode, Failed, Parameters
from raftsql_common.tokens import quoted

PROGRESS_STEPS: Final = 50_000
"""The number of SQLite VM steps between deadline checks, which is about a millisecond."""

MAX_PAGE_ROWS: Final = 10_000

MAX_PAGE_BYTES: Final = 256 * 1024
"""The default size of a result page in bytes. This size amortizes the overhead per page, and is
small enough to buffer."""

MAX_CACHED_SQL_LENGTH: Final = 16 * 1024
"""Maximum length of a query whose columns are cached. APSW does not cache longer statements either,
and long statements are rarely repeated."""

_ARRAY: Final = struct.Struct(">BI")

_ARRAY_MARKER: Final = 0xDD
"""The msgpack marker for an array with a 32-bit length, which can be filled in afterwards."""

_SCHEMA_SQL: Final = "SELECT 1 FROM sqlite_schema LIMIT 0"
"""A query that makes SQLite check whether the schema is stale, and reload the schema if so."""

NOT_WATCHED: Final = (
    "raftsql_position() is not available because no client is watching for changes; start a watch,"
    " then read the tables and the position in one transaction"
)

_encoder: Final = msgspec.msgpack.Encoder()

_encode: Final = _encoder.encode

_encode_into: Final = _encoder.encode_into

_NO_ROWS: Final = _encode(())


class ReadCancelled(Exception):
    """The query was interrupted because `PageLimits.expired` returned true."""


class ReadBusy(Exception):
    """This node can't read the database now. Retry later, or on another node."""


class FatalReadError(StateMachineStopped):
    """A page has failed its checksum. No other error of a read may stop the node."""

    def reason(self, path: Path) -> StateMachineStopped:
        """Return the exception that a write would raise for the same failure."""
        cause = self.__cause__
        return fatal_error_for(path, cause) if isinstance(cause, apsw.Error) else self


class ConnectionCounters(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The values of last_insert_rowid(), changes() and total_changes() for a client's query."""

    last_insert_rowid: int = 0
    changes: int = 0
    total_changes: int = 0
    user: int = 0
    """The ID of the client's user, or 0 if the cluster has no users."""


NO_COUNTERS: Final = ConnectionCounters()

Row = tuple[Any, ...]

Described = tuple[tuple[str, str | None], ...]

Expired = Callable[[], bool]
"""A callback that runs periodically during a query. Returning true interrupts the query."""


class _NotOneQuery(ValueError):
    """The SQL is not exactly one query. The message is returned to the client."""


class PageLimits(msgspec.Struct, frozen=True):
    """The size limits for one page of a result, and the callback that cancels the query."""

    max_rows: int = MAX_PAGE_ROWS
    max_bytes: int = MAX_PAGE_BYTES
    expired: Expired | None = None


class RowPage(msgspec.Struct, frozen=True):
    """A batch of consecutive rows of a result."""

    columns: list[Column]
    rows: bytes
    """The rows, encoded as a msgpack array of arrays."""
    length: int
    more: ServerCursor | None
    """The cursor for the next page, or None if this is the last page."""


class ServerCursor(ABC):
    """The unfetched rows of a result."""

    sql: str = ""
    """The query. The cursor's owner sets this field, to attribute the later pages to the query."""
    opened_at: float = 0.0
    """When the result's first page was sent. The cursor's owner sets this field too."""

    @abstractmethod
    def close(self) -> None:
        """Discard the remaining rows."""


class LocalCursor(ServerCursor):
    """A cursor on a connection of this process."""

    def __init__(
        self, sql: str, columns: list[Column], cursor: apsw.Cursor, prefetched: tuple[Row, ...]
    ) -> None:
        self.sql = sql
        self._columns = columns
        self._cursor = cursor
        self._rows: Iterator[Row] = chain(prefetched, cursor)
        """The prefetched rows, followed by the rest of the cursor."""

    def fill(self, limits: PageLimits) -> RowPage:
        """Encode rows until the page is full. A page may exceed the size limit by one row."""
        max_rows, max_bytes = limits.max_rows, limits.max_bytes
        buffer = bytearray(_ARRAY.size)
        length = 0
        more = None
        for row in self._rows:
            _encode_into(row, buffer, -1)
            length += 1
            if length >= max_rows or len(buffer) >= max_bytes:
                following = next(self._rows, None)
                if following is not None:
                    self._rows = chain((following,), self._cursor)
                    more = self
                break
        _ARRAY.pack_into(buffer, 0, _ARRAY_MARKER, length)
        return RowPage(self._columns, bytes(buffer), length, more)

    def close(self) -> None:
        self._cursor.close(force=True)


def cursor_of(page: RowPage | Failed | None) -> ServerCursor | None:
    """Return the cursor of a result that has more rows."""
    return page.more if isinstance(page, RowPage) else None


class Reader:
    """A read-only connection that runs each query with its client's counters and permissions."""

    def __init__(
        self,
        path: Path,
        *,
        vfs: str = "",
        case_sensitive_like: bool = False,
        in_worker: bool = False,
    ) -> None:
        self._in_worker = in_worker
        self._internal = True
        """Whether raftsql is running an internal statement instead of a client's query."""
        self._expired: Expired | None = None
        """The cancellation callback of the running query, or None if no query is running."""
        self._counters = NO_COUNTERS
        self._permissions: Permissions | None = None
        """The permissions to enforce, while a restricted user's query is compiled."""
        self._schema = Schema()
        self._view_version: list[Row] = []
        """SQLite's schema version in the latest read view."""
        self._schema_version: list[Row] = []
        """SQLite's schema version at the time when `_schema` was loaded."""
        self._denial: str | None = None
        """The reason why the current query was denied permission."""
        self._text = ""
        """The SQL of the current query, as delimited by SQLite. The string is empty until the query
        is compiled."""
        self._columns_by_text: dict[str, list[Column]] = {}
        """The result columns of recent queries, keyed by SQL. See also `_may_show_schema`."""
        self._current_texts: set[str] = set()
        """The queries whose entry in `_columns_by_text` is known to match the read view's schema.
        SQLite may compile such a query again for its parameters, which doesn't affect columns."""
        self._compiled = False
        """Set by the authorizer callback, which SQLite calls whenever it compiles a statement."""
        self._readable: set[tuple[str | None, ...]] = set()
        """The tables that the current query was allowed to read, each with its schema and view."""
        self._described = False
        """Whether the cursor's description was read before its first step. APSW caches the
        description, even if that step recompiles the query."""
        self._pragma = ""
        """The name of the PRAGMA that was just compiled, or "" for any other statement."""
        try:
            self.connection = open_connection(path, ConnectionKind.READER, vfs=vfs)
            self._install(self.connection)
            system_tables.hide(self.connection)
        except apsw.Error as error:
            raise _exception_for(error) from error
        if case_sensitive_like:
            self.control(like.ENABLE_SQL, can_cache=False)
            # Reloading fails if an index contains LIKE. Using that index would give wrong results.
            self.control("PRAGMA writable_schema = RESET", can_cache=False)
        self._internal = False

    def _install(self, connection: apsw.Connection) -> None:
        counters: dict[str, Callable[..., int]] = {
            "last_insert_rowid": lambda: self._counters.last_insert_rowid,
            "changes": lambda: self._counters.changes,
            "total_changes": lambda: self._counters.total_changes,
        }
        for name, function in counters.items():
            connection.create_scalar_function(name, function, 0, flags=apsw.SQLITE_INNOCUOUS)
        connection.create_scalar_function("raftsql_position", self._position, 0)
        FunctionHost(self._is_expired, in_worker=self._in_worker).install(connection)
        connection.authorizer = self._authorize
        connection.exec_trace = self._before_first_step
        connection.set_progress_handler(self._is_expired, PROGRESS_STEPS)

    def control(self, sql: str, *, can_cache: bool = True) -> list[Row]:
        """Run an internal statement, such as BEGIN, and return its rows.

        A cached statement is not authorized again. Pass `can_cache=False` unless it is safe for a
        client to run the same SQL.
        """
        internal, self._internal = self._internal, True
        try:
            return self.connection.execute(sql, can_cache=can_cache).fetchall()
        except apsw.Error as error:
            raise _exception_for(error) from error
        finally:
            self._internal = internal

    def position(self) -> Position:
        """Return the log position of the read view, opening the view if necessary."""
        ((index, term, _),) = self.control(system_tables.POSITION_SQL, can_cache=False)
        return Position(index=index, term=term)

    def _position(self, *_: apsw.SQLiteValue) -> str:
        """Compute `raftsql_position()`, the change feed position of the read view."""
        internal, self._internal = self._internal, True
        try:
            state = watched(self.connection)
        finally:
            self._internal = internal
        if not state.until_ms:
            raise with_code(apsw.SQLError(NOT_WATCHED), apsw.SQLITE_ERROR)
        return state.position(self.position().index)

    def run_internal[T](self, job: Callable[[apsw.Connection], T]) -> T | Failed:
        """Run an internal job without a deadline.

        An SQL error is returned as `Failed`, because the user's schema can cause such errors.
        """
        self._expired = None
        self._internal = True
        try:
            return job(self.connection)
        except apsw.Error as error:
            return query_failure(error, "")
        finally:
            self._internal = False

    def open_view(self) -> None:
        """Open a read view if there is none, and make all statements use its schema.

        SQLite doesn't check for a stale schema before every statement. For example, it omits the
        check for an EXPLAIN, and for a view that selects only from subqueries of constants.
        """
        if self.connection.in_transaction:
            return
        self.control("BEGIN")
        version = self.control("PRAGMA schema_version")
        if version != self._view_version:
            self._reload_sqlite_schema()
            self.connection.authorizer = self._authorize  # This expires the prepared statements.
            self._view_version = version
            self._current_texts.clear()

    def try_open_view(self) -> bool:
        """Open a new read view, and return whether `pin_schema` has already loaded its schema.

        If the result is False, the caller must end the transaction without running a query.
        """
        self.end_transaction()  # The last ROLLBACK may have failed for lack of memory.
        self.control("BEGIN")
        return self.control("PRAGMA schema_version") == self._schema_version

    def _reload_sqlite_schema(self) -> None:
        self.control(_SCHEMA_SQL)

    def end_transaction(self) -> None:
        """Release the read view, if there is one."""
        if self.connection.in_transaction:
            self.control("ROLLBACK")  # COMMIT would fail after SQLITE_CORRUPT.

    def first(
        self,
        sql: str,
        parameters: Parameters,
        counters: ConnectionCounters,
        limits: PageLimits,
        permissions: Permissions | None = None,
    ) -> RowPage | Failed:
        """Run a query and return its first page. If `permissions` is None, all tables are readable.

        This method opens a read view, so call `end_transaction` when the result has been read.
        """
        self._counters = counters
        self._expired = limits.expired
        try:
            if permissions is not None:
                return self._first_restricted(permissions, sql, parameters, limits)
            self.open_view()
            page = self._execute(sql, parameters, limits)
            if page is None:
                # The schema cannot change within a read view, so this run has valid columns.
                page = self._execute(sql, parameters, limits, schema_is_fixed=True)
                assert page is not None, "the columns are known when the schema is fixed"
            return page
        finally:
            self._expired = None

    def pin_schema(self) -> None:
        """Open a read view if there is none, and update `_schema` to match it."""
        self.open_view()
        if self._view_version != self._schema_version:
            self._load_schema()
            self._schema_version = self._view_version

    def _load_schema(self) -> None:
        self._schema = Schema(self.control(OBJECTS_SQL, can_cache=False))
        for first_use in self._schema.first_uses:
            with suppress(Exception):
                self.control(first_use, can_cache=False)

    def _first_restricted(
        self, permissions: Permissions, sql: str, parameters: Parameters, limits: PageLimits
    ) -> RowPage | Failed:
        """Run a query with table-level permission checks, and return its first page.

        SQLite reports the tables of a query to the authorizer only while it compiles the query. The
        statement cache is therefore bypassed. A read view is opened first, so that the schema
        cannot change between the check and the execution.
        """
        self.pin_schema()
        # The authorizer does not report the tables of NATURAL and USING joins.
        joined = {(READS, fold_name(table)) for table in joined_tables(sql)}
        problem = permissions.denial_reason(joined, self._schema.grant_tables)
        if problem is not None:
            return Failed(ErrorCode.PERMISSION_DENIED, 0, problem)
        self._permissions = permissions
        self._denial = None
        try:
            page = self._execute(sql, parameters, limits, schema_is_fixed=True)
        finally:
            self._permissions = None
        if self._denial is not None:
            if (rest := cursor_of(page)) is not None:
                rest.close()
            return Failed(ErrorCode.PERMISSION_DENIED, 0, self._denial)
        assert page is not None, "the columns are known when the schema is fixed"
        return page

    def _execute(
        self, sql: str, parameters: Parameters, limits: PageLimits, *, schema_is_fixed: bool = False
    ) -> RowPage | Failed | None:
        """Run a query.

        If the result columns may be stale, return None to make the caller run it again.
        """
        self._text = ""
        self._compiled = self._described = False
        self._readable.clear()
        cursor: apsw.Cursor | None = None
        page: RowPage | None = None
        shows_schema = sql not in self._columns_by_text and _may_show_schema(sql)
        try:
            if shows_schema and "_check" in sql.lower():
                self._refresh_full_text()
            can_cache = self._permissions is None and not shows_schema
            cursor = self.connection.execute(sql, parameters, can_cache=can_cache)
            if not self._text:
                return Failed(ErrorCode.SQL, apsw.SQLITE_MISUSE, "the query is empty")
            columns = self._columns_by_text[self._text]
            if self._compiled and not schema_is_fixed and self._text not in self._current_texts:
                recompiled = self._recompiled_columns(cursor)
                if recompiled is None:
                    return None
                columns = recompiled
            self._current_texts.add(self._text)
            page = _first_page(sql, columns, cursor, limits)
            return page
        except (apsw.Error, TypeError, ValueError, OverflowError, KeyError) as error:
            return query_failure(error, sql)
        finally:
            fails = page is None and self._compiled
            if fails or shows_schema or len(self._text) > MAX_CACHED_SQL_LENGTH:
                self._columns_by_text.pop(self._text, None)
                self._current_texts.discard(self._text)
            if page is None and cursor is not None:
                cursor.close(force=True)

    def _refresh_full_text(self) -> None:
        """Make FTS5 tables drop their cached index structure, by opening a cursor on each.

        An integrity check would otherwise use a stale structure, and report corruption.
        """
        self.pin_schema()
        for name in self._schema.fts5:
            with suppress(Exception):
                self.control(f"SELECT 1 FROM {quoted(name)} WHERE rowid = 0", can_cache=False)

    def _recompiled_columns(self, cursor: apsw.Cursor) -> list[Column] | None:
        """Return the columns of a query that SQLite recompiled during its first step.

        SQLite recompiles a cached statement after a schema change. This method is also called if a
        virtual table has compiled an internal statement, because the authorizer can't distinguish
        that case from a recompilation.

        Return None if the columns are unavailable, because APSW has cached the old description or
        the query has already finished. The query then has to run again.
        """
        if self._described:
            return None
        try:
            described = cursor.get_description()
        except apsw.ExecutionCompleteError:
            return None
        columns = self._columns_by_text[self._text] = _columns(described)
        return columns

    def next(self, cursor: LocalCursor, limits: PageLimits) -> RowPage | Failed:
        """Return the next page of a query."""
        self._expired = limits.expired
        try:
            return cursor.fill(limits)
        except (apsw.Error, UnicodeDecodeError, _NotOneQuery) as error:
            return query_failure(error, cursor.sql)
        finally:
            self._expired = None

    def close(self) -> None:
        """Close the connection and its cursors."""
        self.connection.close(force=True)

    def _is_expired(self) -> bool:
        return self._expired is not None and self._expired()

    def _authorize(
        self, action: int, first: str | None, second: str | None, schema: str | None, by: str | None
    ) -> int:
        """Answer SQLite, which asks about each column, but decide only once for each table.

        That matters even for cached statements: SQLite compiles many queries again for each set of
        parameters, such as those with `WHERE x = ? ORDER BY y`.
        """
        if self._internal:
            return OK
        self._compiled = True
        self._pragma = fold_name(first or "") if action == apsw.SQLITE_PRAGMA else ""
        is_read = action == apsw.SQLITE_READ
        if is_read and (first, schema, by) in self._readable:
            return OK
        name = fold_name(first or "")
        verdict = self._decide(action, name, second, schema, by)
        if is_read and verdict == OK and covers_all_columns(name, schema):
            self._readable.add((first, schema, by))
        return verdict

    def _decide(
        self, action: int, name: str, second: str | None, schema: str | None, by: str | None
    ) -> int:
        if self._permissions is not None and not self._text:
            uses = uses_of(action, name, second)
            if by is not None:
                uses |= {(READS, table) for table in self._schema.joins.get(fold_name(by), ())}
            problem = self._permissions.denial_reason(uses, self._schema.grant_tables)
            if problem is not None:
                self._denial = problem
                return DENY
        return authorize_query(action, name, second, schema)

    def _before_first_step(self, cursor: apsw.Cursor, sql: str, _: object) -> bool:
        if self._internal:
            return True
        if self._text or self._compiled or sql not in self._columns_by_text:
            self._check_query(cursor, sql)
            self._compiled = False
        else:
            self._text = sql
        return True

    def _check_query(self, cursor: apsw.Cursor, sql: str) -> None:
        if not cursor.has_vdbe:
            return
        if self._text:
            raise _NotOneQuery("a request can contain only one statement")
        described = cursor.get_description()
        self._described = True
        # SQLite marks PRAGMA journal_mode as a write, even when it only reads the value.
        reads = cursor.is_readonly or self._pragma != ""
        if not cursor.is_explain and not (reads and described):
            raise _NotOneQuery("the statement is not a query, so it cannot run as a read")
        connection.hide_local_details(cursor, sql)
        if len(self._columns_by_text) >= QUERY_CACHE_SIZE:
            self._columns_by_text.clear()
            self._current_texts.clear()
        self._columns_by_text[sql] = _columns(described)
        if self._compiled:  # Otherwise the statement is from the cache, and may be stale.
            self._current_texts.add(sql)
        self._text = sql


def _may_show_schema(sql: str) -> bool:
    """Return whether a statement may be an EXPLAIN or a PRAGMA, which must not be cached.

    An EXPLAIN that was prepared before a schema change reads freed memory and crashes the process.
    A PRAGMA can be recognized only while it is compiled.
    """
    lowercase = sql.lower()  # This is ten times faster than a regular expression.
    return "explain" in lowercase or "pragma" in lowercase


def _columns(described: Described) -> list[Column]:
    return [Column(name, declared) for name, declared in described]


def _first_page(
    sql: str, columns: list[Column], cursor: apsw.Cursor, limits: PageLimits
) -> RowPage:
    """Return the first page. Most results have one row or none, and need no cursor."""
    row = next(cursor, None)
    if row is None:
        return RowPage(columns, _NO_ROWS, 0, None)
    second = next(cursor, None)
    if second is None:
        return RowPage(columns, _encode((row,)), 1, None)
    return LocalCursor(sql, columns, cursor, (row, second)).fill(limits)


_NODE_CODES: Final = frozenset({apsw.SQLITE_INTERRUPT, apsw.SQLITE_BUSY, apsw.SQLITE_LOCKED})
"""The primary result codes that are not a query's result, because a retry may succeed."""


def internal_failure(error: Exception) -> Failed:
    """Return the result of a read that has met a bug. The caller logs the traceback."""
    message = f"internal error in the node: {type(error).__name__}; the node's log has details"
    return Failed(ErrorCode.SQL, apsw.SQLITE_INTERNAL, message)


def query_failure(error: BaseException, sql: str) -> Failed:
    """Convert an error caused by the query `sql` to a `Failed` result.

    Valid SQL can cause SQLITE_CORRUPT, and can cause write errors in temporary files.

    Raises:
        ReadCancelled, ReadBusy, FatalReadError: The error concerns this node, not the query.
    """
    if isinstance(error, UnicodeDecodeError):
        return invalid_text(error)
    if isinstance(error, KeyError):
        return Failed(ErrorCode.SQL, apsw.SQLITE_RANGE, f"missing value for parameter {error}")
    if not isinstance(error, apsw.Error):
        return Failed(ErrorCode.SQL, apsw.SQLITE_MISUSE, str(error))
    if isinstance(error, apsw.BindingsError):
        return Failed(ErrorCode.SQL, apsw.SQLITE_RANGE, str(error))
    code = code_of(error)
    if code & 0xFF in _NODE_CODES or code in (apsw.SQLITE_IOERR_DATA, apsw.SQLITE_IOERR_READ):
        raise _exception_for(error) from error
    if like.is_stored_like_error(error):
        return like.LIKE_IS_STORED
    return Failed(ErrorCode.SQL, code, f"{error}{corruption_hint(code)}", position_of(error, sql))


def _exception_for(error: apsw.Error) -> Exception:
    if is_checksum_failure(error):
        return FatalReadError(f"{error} ({code_of(error)})")
    if code_of(error) & 0xFF == apsw.SQLITE_INTERRUPT:
        return ReadCancelled("the read was canceled")
    return ReadBusy(f"cannot read the database: {error}")
