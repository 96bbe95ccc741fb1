"""Records changes to rows and tables for clients that watch them (the change feed).

While a client is watching, SQLite's preupdate hook reports each changed row. The changes of a log
entry are stored in the transaction that applies the entry. Recording also starts and stops at a log
entry. Every node therefore has the same changes at the same index, and the changes survive a
restart.

The hook does not report rollbacks of statements, savepoints or transactions. SQLite does report
rollbacks to virtual tables, so the recorder also registers itself as an empty virtual table.
"""

import re
from itertools import groupby, pairwise
from operator import itemgetter
from typing import Any, Final, NamedTuple, cast

import apsw
import msgspec

from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import PinnedEnvironment
from raftsql.engine.statements.changed_rows import new_values
from raftsql.engine.statements.runner import Statements
from raftsql.sql.access import READS, Access, Permissions, fold_name
from raftsql.sql.commands import encode
from raftsql_common.stored_types import ErrorCode, Failed
from raftsql_common.tokens import quoted

RETENTION_MS: Final = 3_600_000
"""Time in milliseconds for which changes are retained. After the last client has stopped watching,
recording continues for the same time."""

MAX_RETAINED_BYTES: Final = 64 << 20
"""Maximum total size of the retained changes. The oldest changes are dropped first."""

MAX_ENTRY_BYTES: Final = 4 << 20
"""Maximum size of the recorded changes of one log entry. If an entry exceeds this size, its changes
are lost, and clients must read the affected tables again."""

TOO_MANY_CHANGES: Final = f"the transaction changed more than {MAX_ENTRY_BYTES >> 20} MiB of rows"

_ALL_LOST: Final = "all lost"
"""The kind of the only record of an entry for which even the list of lost tables is too large."""

CREATED_WITH_ROWS: Final = (
    "the table was created with rows, by ALTER TABLE RENAME or CREATE TABLE AS"
)

HAS_VIRTUAL_COLUMN: Final = (
    "the table has a VIRTUAL generated column, so SQLite cannot report its changes;"
    " make the column STORED"
)

INVALID_TEXT: Final = "a changed row contains text that is not valid UTF-8"

UNDO_TABLE: Final = "sqlite_raftsql_undo"

JOIN: Final = f"INSERT INTO {UNDO_TABLE} SELECT 1 WHERE 0"
"""An INSERT of zero rows into the recorder's virtual table. After this statement, SQLite notifies
the recorder of rollbacks in the open transaction."""

_TABLES_SQL: Final = "SELECT name, sql FROM main.sqlite_schema WHERE type = 'table' AND rootpage"

_COLUMNS_SQL: Final = (
    "SELECT t.type, t.rootpage, c.name, c.hidden FROM main.sqlite_schema t"
    " LEFT JOIN pragma_table_xinfo(iif(t.type = 'table' AND t.rootpage, t.name, '')) c"
    " WHERE t.type IN ('table', 'view') AND t.name = ? COLLATE NOCASE"
)

_INSERT: Final = "INSERT INTO sqlite_raftsql_history VALUES (?, ?, ?)"
"""The SQL that stores the changes of one log entry in the history table. The table's first row has
the oldest log index from which a client can resume."""

_DELETE: Final = "DELETE FROM sqlite_raftsql_history"

_MAX_DROPPED_ROWS: Final = 4_096
"""Maximum number of expired rows that one DELETE removes."""

_VIRTUAL_COLUMN: Final = 2
"""The value of `hidden` in table_xinfo for a VIRTUAL generated column."""


class Watched(msgspec.Struct, array_like=True, frozen=True):
    """The replicated state of the change feed."""

    history: str = ""
    """The ID of the current log history, which is part of every position. A restore or recovery
    starts a new history with a new ID."""
    until_ms: int = 0
    """The time at which recording ends, on the log's clock, or 0 if recording is off."""
    ended: str = ""
    """The ID of the history that ended with the last restore or recovery."""

    def position(self, index: int) -> str:
        """Return the position string with which a client resumes after the log entry at `index`."""
        return f"{self.history}-{index}"


def watched(connection: apsw.Connection) -> Watched:
    packed = system_tables.get_fact(connection, system_tables.WATCHED)
    return Watched() if packed is None else msgspec.msgpack.decode(packed, type=Watched)


def _store(connection: apsw.Connection, state: Watched) -> Watched:
    system_tables.set_fact(connection, system_tables.WATCHED, encode(state))
    return state


def begin_history(connection: apsw.Connection, index: int, clock_ms: int, seed: int) -> None:
    """Discard all changes and start a new history, after a restore or recovery at `index`."""
    before = watched(connection)
    connection.execute(_DELETE)
    if before.history:
        _store(connection, Watched(_history_id(seed), before.until_ms, before.history))
        connection.execute(_INSERT, (index, clock_ms, encode([])))


def extend_watch(connection: apsw.Connection, index: int, clock_ms: int, seed: int) -> Watched:
    """Record the changes that follow the entry at `index`, and keep recording for at least
    `RETENTION_MS`."""
    before = watched(connection)
    if not before.until_ms:
        connection.execute(_INSERT, (index, clock_ms, encode([])))
    history = before.history or _history_id(seed)
    return _store(connection, Watched(history, clock_ms + RETENTION_MS, before.ended))


def end_watch(connection: apsw.Connection, before: Watched) -> Watched:
    """Stop recording, and discard the retained changes."""
    connection.execute(_DELETE)
    return _store(connection, Watched(before.history, 0, before.ended))


def _history_id(seed: int) -> str:
    return f"{seed & 0xFFFFFFFF:08x}"


# Reading changes.

PAGE_BYTES: Final = 1 << 20
"""Approximate size of the changes that are scanned for one response. An entry is never split."""

RESYNC_HINT: Final = (
    "; read the tables again, and resume from the raftsql_position() of the same transaction"
)

_POSITION: Final = re.compile(r"([0-9a-f]{8})-([0-9]{1,18})")

_decode: Final = msgspec.msgpack.Decoder(list[tuple[str, str, msgspec.Raw, msgspec.Raw]]).decode

_decode_row: Final = msgspec.msgpack.Decoder(dict[str, Any] | None).decode


class ChangeFilter(NamedTuple):
    """The changes that a client asks for."""

    tables: tuple[str, ...] = ()
    """Table names as the client spelled them. Empty means all tables that the user may read."""
    columns: tuple[str, ...] = ()


class ChangePage(NamedTuple):
    """The changes after a position."""

    upto: int
    """The log index of the last entry that was scanned."""
    commits: list[tuple[int, int, list[Any]]]
    """The index, timestamp and changes of each entry that has matching changes."""


def parse_position(position: str) -> tuple[str, int] | None:
    """Return the history ID and the index of a position, or None if it is invalid."""
    if not position:
        return "", 0
    match = _POSITION.fullmatch(position)
    return None if match is None else (match[1], int(match[2]))


def changes_lost(reason: str) -> Failed:
    """Return the error for a client that has missed changes."""
    return Failed(ErrorCode.CHANGES_LOST, 0, reason + RESYNC_HINT)


def permission_error(access: Access, user: int, since: int, wanted: ChangeFilter) -> Failed | None:
    """Return an error if `user` has lacked read permission on a watched table at any point since
    the log index `since`.

    Without this check, a watch could expose changes from before a grant, or silently skip changes
    after a revocation.

    Renaming a table does not expose its earlier changes. Changes are recorded under the name that
    the table had at the time, and grants also apply to names.
    """
    if not access.is_enabled:
        return None
    account, permissions = access.user_by_number(user), access.permissions(user)
    if account is None:
        return Failed(ErrorCode.PERMISSION_DENIED, 0, "the user of this watch no longer exists")
    for name in map(fold_name, wanted.tables):
        if permissions is not None and (
            reason := permissions.denial_reason({(READS, name)}, {name: name})
        ):
            return Failed(ErrorCode.PERMISSION_DENIED, 0, reason)
    for table in wanted.tables:
        if since < (account.can_read_since(table) or 0):
            return changes_lost(
                f"user {account.name} was granted permission to read {table} after this position"
            )
    if not wanted.tables and since < account.readable_changed_at:
        return changes_lost(
            f"the set of tables that user {account.name} can read changed after this position"
        )
    return None


def changes_since(
    connection: apsw.Connection, since: int, wanted: ChangeFilter, permissions: Permissions | None
) -> ChangePage | Failed:
    """Return the changes made after the log index `since`.

    The scan stops after about `PAGE_BYTES` bytes.
    """
    history = "FROM main.sqlite_raftsql_history"
    ((oldest,),) = connection.execute(f"SELECT min(log_index) {history}", can_cache=False)
    if oldest is None or since < oldest:
        return changes_lost(
            "the changes after this position are no longer available (changes are retained for up"
            f" to {RETENTION_MS // 60_000} minutes and {MAX_RETAINED_BYTES >> 20} MiB)"
        )
    tables, columns = frozenset(map(fold_name, wanted.tables)), frozenset(wanted.columns)
    is_visible: dict[str, bool] = {}
    page = ChangePage(since, [])
    size = 0
    newer = f"SELECT log_index, clock_ms, content {history} WHERE log_index > ? ORDER BY log_index"
    for index, clock_ms, packed in connection.execute(newer, (since,), can_cache=False):
        selected: list[Any] = []
        for change in _decode(packed):
            kind, table, old, _ = change
            if kind == _ALL_LOST:
                return page if page.commits else changes_lost(f"entry {index}: {TOO_MANY_CHANGES}")
            if table not in is_visible:
                is_visible[table] = _is_visible(table, tables, permissions)
            if not is_visible[table]:
                continue
            if kind == "lost":
                if page.commits:
                    return page
                return changes_lost(f"{table}, entry {index}: {msgspec.msgpack.decode(old)}")
            projected = _project(change, columns) if columns else change
            if projected is not None:
                selected.append(projected)
        page = page._replace(upto=index)
        if selected:
            page.commits.append((index, clock_ms, selected))
        size += len(packed)
        if size > PAGE_BYTES:
            break
    return page


def _is_visible(table: str, tables: frozenset[str], permissions: Permissions | None) -> bool:
    name = fold_name(table)
    return (not tables or name in tables) and (
        permissions is None or permissions.denial_reason({(READS, name)}, {name: name}) is None
    )


def _project(change: Any, columns: frozenset[str]) -> Any:
    """Restrict `change` to `columns`. Return None if no column in `columns` has changed."""
    kind, table, *packed = change
    if kind == "schema":
        return change
    old, new = (
        row and {name: value for name, value in row.items() if name in columns}
        for row in map(_decode_row, packed)
    )
    return None if old == new else (kind, table, old, new)


def filter_error(connection: apsw.Connection, wanted: ChangeFilter) -> Failed | None:
    """Return an error if the filter names a table or column that cannot be watched."""
    for name, table in {fold_name(table): table for table in wanted.tables}.items():
        rows: list[Any] = connection.execute(_COLUMNS_SQL, (table,), can_cache=False).fetchall()
        if not rows:
            return _sql_error(f"no such table: {table}")
        kind, rootpage = rows[0][:2]
        if kind == "view" or not rootpage or name.startswith("sqlite_"):
            return _sql_error(
                f"cannot watch {table}: it is a view, a virtual table or an internal table; watch"
                " the underlying tables instead"
            )
        if any(hidden == _VIRTUAL_COLUMN for *_, hidden in rows):
            return _sql_error(f"cannot watch {table}: {HAS_VIRTUAL_COLUMN}")
        missing = set(wanted.columns).difference(column for _, _, column, _ in rows)
        if missing:
            return _sql_error(f"no such column: {table}.{min(missing)}")
    return None


def _sql_error(reason: str) -> Failed:
    return Failed(ErrorCode.SQL, apsw.SQLITE_ERROR, reason)


# The recorder.


class Table(NamedTuple):
    """The definition of a table whose changes are recorded."""

    sql: str
    columns: list[str]
    is_readable: bool
    """Whether SQLite's preupdate hook can report the table's rows."""


class _Recorded(NamedTuple):
    entry: list[int]
    """The log index, wrapped in a list that all records of the entry share. An interactive
    transaction gets its index only at COMMIT, and the shared list lets `set_index` update all its
    records in one step."""
    clock_ms: int
    table: str
    is_lost: bool
    packed: bytes


_Mark = tuple[int, list[int], int, int, dict[str, None], int, int]
"""A saved state of the recorder, which a rollback restores. It must hold no copies of collections,
because a transaction can have any number of savepoints."""


class Recorder:
    """Records the changes of the open transaction, for one connection."""

    def __init__(self, statements: Statements, pinned: PinnedEnvironment) -> None:
        self._statements = statements
        self._query = statements.execute_internal
        self._pinned = pinned
        self._records: list[_Recorded] = []
        self._entry = [0]
        """The index of the current entry, or 0 for a transaction that has no index yet."""
        self._entry_bytes = 0
        self.waiting_bytes = 0
        """The total size of the records that have not been stored yet."""
        self._lost: dict[str, None] = {}
        """The tables whose changes could not be recorded for the current entry, oldest first."""
        self._marks: dict[int, _Mark] = {}
        """The saved state for each open savepoint or statement, keyed by SQLite's level."""
        ((self._retained_bytes, self.newest, self._newest_ms),) = self._query(
            "SELECT coalesce(sum(length(content)), 0), coalesce(max(log_index), 0),"
            " coalesce(max(clock_ms), 0) FROM sqlite_raftsql_history"
        )
        self._oldest_ms = 0
        """The timestamp of the oldest available changes, or 0 if it has not been read yet."""
        self._version = 0
        """The number of changes to table definitions that have not been rolled back."""
        self._tables, self._version_of_tables = self._read_tables(), 0
        self._initial_mark = self._mark()
        connection = statements.connection
        connection.create_module(UNDO_TABLE, cast(Any, self), eponymous_only=True, iVersion=2)
        connection.preupdate_hook(self._on_change, id=self)
        statements.state.listeners.append(self.follow_schema)

    # Recording changes.

    def _on_change(self, update: apsw.PreUpdate) -> None:
        table = self._tables.get(update.table_name)
        if table is None or self._is_lost(update.table_name):
            return
        if not table.is_readable:
            self._mark_lost(update.table_name, HAS_VIRTUAL_COLUMN)
            return
        try:
            old, new = update.old, new_values(update)
        except UnicodeDecodeError:
            self._mark_lost(update.table_name, INVALID_TEXT)
            return
        self._add(
            update.op.lower(),
            update.table_name,
            None if old is None else dict(zip(table.columns, old, strict=True)),
            None if new is None else dict(zip(table.columns, new, strict=True)),
        )

    def follow_schema(self) -> None:
        """Record the table definitions that the last statement changed.

        The schema is also loaded after a rollback of such a change. That records nothing.
        """
        before, self._tables = self._tables, self._read_tables()
        was_rolled_back = self._version != self._version_of_tables
        if was_rolled_back or before == self._tables:
            self._version_of_tables = self._version
            return
        self._version_of_tables = self._version = self._version + 1
        for name in sorted(before.keys() | self._tables.keys()):
            old, new = before.get(name), self._tables.get(name)
            if old == new:
                continue
            self._add("schema", name, old and {"sql": old.sql}, new and {"sql": new.sql})
            if old is None and self._query(f"SELECT 1 FROM main.{quoted(name)} LIMIT 1"):
                self._mark_lost(name, CREATED_WITH_ROWS)

    def _read_tables(self) -> dict[str, Table]:
        tables: dict[str, Table] = {}
        for name, sql in self._query(_TABLES_SQL):
            if self._statements.schema.kinds.get(name) == "table" and not name.startswith(
                "sqlite_"
            ):
                info = self._query("SELECT name, hidden FROM pragma_table_xinfo(?)", [name])
                is_readable = all(hidden != _VIRTUAL_COLUMN for _, hidden in info)
                tables[name] = Table(sql, [column for column, _ in info], is_readable)
        return tables

    def _add(self, kind: str, table: str, old: Any, new: Any) -> None:
        if self._is_lost(table):
            return
        packed = encode((kind, table, old, new))
        self._entry_bytes += len(packed)
        if self._entry_bytes > MAX_ENTRY_BYTES and kind != "lost":
            self._mark_lost(table, TOO_MANY_CHANGES)
            return
        self.waiting_bytes += len(packed)
        clock_ms = self._pinned.vfs.clock_ms
        self._records.append(_Recorded(self._entry, clock_ms, table, kind == "lost", packed))

    def _is_lost(self, table: str) -> bool:
        """Return whether the table's changes are already marked as lost for the current entry."""
        index = self._pinned.index
        if index != self._entry[0]:
            self._entry, self._entry_bytes, self._lost = [index], 0, {}
        return table in self._lost

    def _mark_lost(self, table: str, reason: str) -> None:
        """Mark a table's changes as lost, so that clients read the table again."""
        self._add("lost", table, reason, None)
        self._lost[table] = None

    # The virtual table interface, through which SQLite reports rollbacks.

    def Create(self, *_: Any) -> tuple[str, Recorder]:
        return "CREATE TABLE undo(marks)", self

    Connect = Create

    def BestIndex(self, *_: Any) -> None:
        return None

    def Disconnect(self) -> None:
        pass

    Destroy = Sync = Commit = Disconnect

    def UpdateInsertRow(self, *_: Any) -> int:
        raise AssertionError("the table has no rows")

    def Begin(self) -> None:
        self._records.clear()
        self._marks.clear()
        self._entry = [-1]
        self.waiting_bytes = 0
        self._initial_mark = self._mark()

    def Savepoint(self, level: int) -> None:
        self._marks[level] = self._mark()

    def Release(self, level: int) -> None:
        pass

    def RollbackTo(self, level: int) -> None:
        self._restore(self._marks[level])

    def Rollback(self) -> None:
        self._restore(self._initial_mark)

    def _mark(self) -> _Mark:
        return (
            len(self._records),
            self._entry,
            self._entry_bytes,
            self.waiting_bytes,
            self._lost,
            len(self._lost),
            self._version,
        )

    def _restore(self, mark: _Mark) -> None:
        """Undo the recording. If that undoes DDL, `follow_schema` must precede the next write."""
        length, self._entry, self._entry_bytes, self.waiting_bytes = mark[:4]
        self._lost, lost_count, self._version = mark[4:]
        del self._records[length:]
        while len(self._lost) > lost_count:
            self._lost.popitem()

    # The end of a transaction.

    def set_index(self, index: int) -> None:
        """Assign a log index to the records of the last interactive transaction."""
        if self._records and not self._records[-1].entry[0]:
            self._records[-1].entry[0] = index
        self._entry = [-1]

    def save(self) -> None:
        """Write the recorded changes to the history table.

        The resulting rows are the same on every node, however the node batches its entries.
        """
        if not self._records:
            return
        for (index,), group in groupby(self._records, itemgetter(0)):
            records = list(group)
            lost = {record.table for record in records if record.is_lost}
            changes = encode(
                [msgspec.Raw(r.packed) for r in records if r.is_lost or r.table not in lost]
            )
            if len(changes) > 2 * MAX_ENTRY_BYTES:
                changes = encode([(_ALL_LOST, "", None, None)])
            # A concurrent transaction has an older clock. If timestamps could decrease, the rows
            # that expire would depend on the batches.
            self._newest_ms = max(self._newest_ms, records[-1].clock_ms)
            self._query(_INSERT, [index, self._newest_ms, changes])
            self._retained_bytes += len(changes)
        self.newest = index
        self._records.clear()
        if self._exceeds_retention(self._retained_bytes, self._newest_ms):
            self._drop_oldest(self._newest_ms)

    def saves_quickly(self, clock_ms: int) -> bool:
        """Return whether `save` won't have to drop old changes, of which there may be millions."""
        return not self._exceeds_retention(self._retained_bytes + self.waiting_bytes, clock_ms)

    def _exceeds_retention(self, size: int, clock_ms: int) -> bool:
        return size > MAX_RETAINED_BYTES or clock_ms - self._oldest_ms > RETENTION_MS

    def _drop_oldest(self, clock_ms: int) -> None:
        """Delete the changes that exceed the retention limits. One row is kept to mark the oldest
        position from which a client can resume."""
        oldest = "SELECT log_index, clock_ms, length(content) FROM sqlite_raftsql_history"
        oldest += " ORDER BY log_index LIMIT ?"
        limit = 2  # Usually one row is dropped, but after a long pause there can be millions.
        while True:
            last, rows = None, self._query(oldest, [limit])
            for (index, _, size), (_, self._oldest_ms, _) in pairwise(rows):
                if not self._exceeds_retention(self._retained_bytes, clock_ms):
                    break
                last = index
                self._retained_bytes -= size
            if last is None:
                return
            self._query(f"{_DELETE} WHERE log_index <= ?", [last])
            limit = min(2 * limit, _MAX_DROPPED_ROWS)
