"""Observes the rows that a write changes, with SQLite's preupdate hook.

The hook has three jobs:

* It computes a digest of the changed rows. The leader logs the digest, and every replay compares it
  with its own. The digest detects accidents, but not tampering.
* It detects the largest rowid, 2^63 - 1. Once a table contains that rowid, SQLite chooses further
  rowids with a random number generator that a log entry cannot seed.
* It detects an FTS5 option whose name is not lowercase. FTS5 stores each spelling in its own row.
  A connection uses the value that was set last, but after a restart, the one that sorts last.
  It also detects a value that is too long.

The digest doesn't cover everything, and `raftsql verify` compares the rest:

* SQLite doesn't report the rows of CREATE TABLE AS, or its own changes to `sqlite_sequence`.
* APSW can't report the values of a row with invalid UTF-8 or with a VIRTUAL column. A row with a
  VIRTUAL column is read by its rowid at the end of the request instead, if the table has rowids.
* After `MAX_DIGESTED_ROWS` or `MAX_DIGESTED_BYTES`, a request's rows are only counted. The same
  applies after an allocation of `HUGE_ROW_BYTES` on the leader.
* The rows of a DELETE without WHERE are only counted. The hook would make SQLite visit every row.
"""

from typing import Final
from zlib import crc32

import apsw

from raftsql.engine import heap_limit
from raftsql.engine.errors import StatementFailure
from raftsql.engine.sqlite.authorizer import Authorizer
from raftsql.engine.sqlite.schema import GENERATED_STORED, PLAIN, Schema, rowid_name, stored_columns
from raftsql.sql.commands import LoggedRequest, encode
from raftsql_common.stored_types import ErrorCode, Failed
from raftsql_common.tokens import quoted

MAX_ROWID: Final = (1 << 63) - 2
"""The largest rowid that a write may use."""

MAX_SEQUENCE_ROWID: Final = 1 << 62
"""The largest rowid that a write may use in `sqlite_sequence`. SQLite adds rows to that table
without calling the hook, so the limit leaves room for them."""

MAX_DIGESTED_ROWS: Final = 10_000
"""Maximum number of rows of one request whose values are part of its digest."""

MAX_DIGESTED_BYTES: Final = 4 << 20
"""The size of the digested values after which a request's rows are only counted."""

HUGE_ROW_BYTES: Final = 16 << 20
"""The size of an allocation after which the request's rows may be too large to digest.

APSW holds the GIL while it converts a row, and can't report the row's size first. SQLite's
allocations differ between nodes, so the leader logs where it has stopped."""

MAX_OPTION_LENGTH: Final = 4_096
"""Maximum length of an FTS5 option's value, which every connection keeps in memory."""

ROWID_TOO_HIGH: Final = Failed(
    ErrorCode.NONDETERMINISTIC,
    apsw.SQLITE_FULL,
    f"a rowid above {MAX_ROWID} ({MAX_SEQUENCE_ROWID} in sqlite_sequence) is not allowed, because"
    " SQLite would assign later rowids at random",
)

_INVALID_OPTION: Final = Failed(
    ErrorCode.NONDETERMINISTIC,
    0,
    "an FTS5 option must have a lowercase name, such as 'rank', and a value that is valid UTF-8"
    f" with at most {MAX_OPTION_LENGTH} characters",
)


def new_values(change: apsw.PreUpdate) -> tuple[apsw.SQLiteValue, ...] | None:
    """Return `change.new`, without the limit on SQLite's memory.

    SQLite expands a trailing zeroblob() in the record that it is about to store, and crashes if
    that fails. The size of a row bounds the extra memory.
    """
    return heap_limit.without_limit(lambda: change.new) if heap_limit.is_set else change.new


def _is_valid_option(change: apsw.PreUpdate) -> bool:
    try:
        row = new_values(change)
    except UnicodeDecodeError:  # APSW can't report the name without the value.
        return False
    return row is None or (str(row[0]).islower() and len(str(row[1])) <= MAX_OPTION_LENGTH)


class ChangedRows:
    """The rows that the current request has changed on one connection."""

    def __init__(self, connection: apsw.Connection, authorizer: Authorizer) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._row_queries: dict[str, str | None] = {}
        """The cached results of `_row_query`."""
        self._is_observing = False
        self._tables: frozenset[str] = frozenset()
        self._option_tables: frozenset[str] = frozenset()
        self.reset()

    def use_schema(self, schema: Schema) -> None:
        self._tables = schema.data_tables
        self._option_tables = schema.option_tables
        self._row_queries = {}

    def reset(self, replayed: LoggedRequest | None = None) -> None:
        """Start a new request, or the replay of a logged one."""
        if not self._is_observing:
            self.observe(True)
        self._is_replay = replayed is not None
        self.huge_row = 0 if replayed is None else replayed.huge_row
        """The number of the first row that may be huge, or 0."""
        self.count = 0
        """The number of changed rows. The caller adds the rows that the hook didn't observe."""
        self._sum = 0
        """The sum of the rows' checksums, which doesn't depend on the order of the changes."""
        self._spare_bytes = MAX_DIGESTED_BYTES
        self._unread: list[tuple[str, int]] = []
        """The table and rowid of each changed row with a VIRTUAL column that `_sum` lacks."""
        self.has_set_option = False
        """Whether the request has set an FTS5 option, which stays in memory after a rollback."""
        self.rejection: Failed | None = None
        """The request's error, if it has written a row that is not allowed."""

    @property
    def digest(self) -> int:
        """The digest of a request that has ended. Get it before other statements change rows."""
        if self._unread:
            self._add_unread_rows()
        return (self._sum + self.count) & 0xFFFFFFFF

    def observe(self, is_observing: bool) -> None:
        """Install or remove the hook. The hook also affects how SQLite compiles a statement."""
        if is_observing != self._is_observing:
            self._is_observing = is_observing
            self._connection.preupdate_hook(self._on_change if is_observing else None, id=self)

    def check(self) -> None:
        """Raise StatementFailure if the request has written a row that is not allowed."""
        if self.rejection is not None:
            raise StatementFailure(self.rejection, ran=True)

    def _on_change(self, change: apsw.PreUpdate) -> None:
        table, rowid = change.table_name, change.rowid_new
        highest = MAX_SEQUENCE_ROWID if table == "sqlite_sequence" else MAX_ROWID
        if rowid > highest and change.op != "DELETE":
            self.rejection = ROWID_TOO_HIGH
        if table not in self._tables:
            if table in self._option_tables:
                self.has_set_option = True
                if not _is_valid_option(change):
                    self.rejection = _INVALID_OPTION
            return
        self.count += 1
        if self.count > MAX_DIGESTED_ROWS or self._spare_bytes < 0:
            return
        if not (self._is_replay or self.huge_row):
            _, largest = apsw.status(apsw.SQLITE_STATUS_MALLOC_SIZE)  # `Interrupter` resets this.
            self.huge_row = self.count if largest >= HUGE_ROW_BYTES else 0
        if 0 < self.huge_row <= self.count:
            return
        try:
            # In a table without rowids, only the old values identify the row.
            values = new_values(change) if rowid else (change.old, new_values(change))
        except apsw.RangeError:
            self._unread.append((table, rowid))
            values = None
        except UnicodeDecodeError:
            values = None
        row = encode((table, change.rowid, rowid, values))
        self._sum += crc32(row)
        self._spare_bytes -= len(row)

    def _add_unread_rows(self) -> None:
        """Add the current values of the changed rows that the hook could not report."""
        unread, self._unread = sorted(set(self._unread)), []
        with self._authorizer.disabled():
            for table, rowid in unread:
                if self.huge_row or self._spare_bytes < 0:
                    return
                if table not in self._row_queries:
                    self._row_queries[table] = self._row_query(table)
                if query := self._row_queries[table]:
                    row = encode((table, rowid, self._read(query, rowid)))
                    self._sum += crc32(row)
                    self._spare_bytes -= len(row)

    def _row_query(self, table: str) -> str | None:
        """Return a query for a row's stored values, or None if there are no rowids to use."""
        rowid = rowid_name(self._connection, table) if table in self._tables else None
        if rowid is None:
            return None
        columns = stored_columns(self._connection, table, (PLAIN, GENERATED_STORED))
        return f"SELECT {', '.join(columns)} FROM main.{quoted(table)} WHERE {rowid} = ?"

    def _read(self, query: str, rowid: int) -> list[apsw.SQLiteValues] | None:
        cursor = self._connection.cursor()
        try:
            return cursor.execute(query, (rowid,)).fetchall()
        except UnicodeDecodeError:
            return None
        finally:
            cursor.close(force=True)
