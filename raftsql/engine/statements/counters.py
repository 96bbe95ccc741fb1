"""Gives each client its own last_insert_rowid(), changes() and total_changes().

SQLite keeps these counters per connection, but all clients share the writer connection. A client
therefore sends its counters with each write. The engine loads the counters before the write, and
returns the new values in the result. The counters are logged with each request that may read them.
"""

from typing import Final

import apsw

from raftsql.engine.errors import with_code
from raftsql.engine.sqlite.authorizer import Authorizer
from raftsql.sql.commands import Counters, Effects
from raftsql.sql.request_checks import MAX_INTEGER

_TOTAL_WITH_VIRTUAL_TABLES: Final = (
    "total_changes() is not allowed in a write while the database has virtual tables, because their"
    " internal changes differ between nodes. Instead, read it with a separate SELECT."
)

_CHANGE_ROWS: Final = """
    WITH RECURSIVE row(number) AS (SELECT 1 UNION ALL SELECT number + 1 FROM row WHERE number < ?1)
    INSERT INTO sqlite_raftsql_facts(name, value) SELECT 'format', x'' FROM row WHERE number <= ?1
    ON CONFLICT(name) DO UPDATE SET value = value
"""
"""A statement that sets SQLite's changes() to its parameter, without modifying any data."""


def reported_counts(
    last: int, direct: int, total: int, has_virtual_tables: bool
) -> tuple[int, int] | None:
    """Return `Done.counted` for a request that has changed `total` rows.

    Its statements have changed `direct` rows themselves, and the last one has changed `last`. The
    internal changes of virtual tables differ between nodes, so with those only `direct` counts.
    """
    added = direct if has_virtual_tables else total
    return None if direct < 0 or last == added == direct else (last, added)


class ClientCounters:
    """The counters of the client whose statements are running."""

    def __init__(self, connection: apsw.Connection, authorizer: Authorizer) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self.changes = 0
        """The number of rows that the client's last INSERT, UPDATE or DELETE changed."""
        self._total_offset = 0
        """The amount to add to SQLite's total_changes() to get the client's value."""
        self._saw_virtual_tables = False
        """Whether a virtual table existed at the start of any statement since `load`.
        total_changes() includes the internal changes of virtual tables even after they are
        dropped."""
        self._running: Effects | None = None
        for name, function in ("changes", self._changes), ("total_changes", self._total_changes):
            connection.create_scalar_function(name, function, 0, flags=apsw.SQLITE_INNOCUOUS)

    def load(self, counters: Counters) -> None:
        """Switch to a client's counters."""
        self._connection.set_last_insert_rowid(counters.last_insert_rowid)
        self.changes = counters.changes
        self._saw_virtual_tables = False
        self._total_offset = counters.total_changes - self._connection.total_changes()

    @property
    def total(self) -> int:
        """The client's total_changes()."""
        return self._connection.total_changes() + self._total_offset

    @property
    def current(self) -> Counters:
        """The client's counters, which `load` can restore."""
        total = min(self.total, MAX_INTEGER)  # A client can send any number.
        return Counters(self._connection.last_insert_rowid(), self.changes, total)

    def start_statement(self, effects: Effects) -> None:
        """Prepare for the first step of a statement."""
        self._running = effects
        if self._authorizer.schema.virtual:
            self._saw_virtual_tables = True
        if effects.has_nested_counters:
            self._set_native_changes()

    def finish_statement(self, *, ran: bool = True) -> None:
        """Update changes() after a statement, including a statement that ran and then failed."""
        if ran and self._running is not None and self._running.changes_rows:
            self.changes = self._connection.changes()
        self._running = None

    def counted_since(self, total: int, changes: int) -> tuple[int, int] | None:
        """Return the number of changed rows to report in `Done.counted`. The client uses this
        number to update its own counters.

        `total` is the client's total_changes() before the statements ran, and `changes` is the
        number of rows that the statements changed directly.
        """
        return reported_counts(self.changes, changes, self.total - total, self._saw_virtual_tables)

    def _changes(self, *_: apsw.SQLiteValue) -> int:
        if self._running is not None and self._running.has_nested_counters:
            return self._connection.changes()
        return self.changes

    def _total_changes(self, *_: apsw.SQLiteValue) -> int:
        if self._saw_virtual_tables and not self._authorizer.runs_query:
            raise with_code(apsw.SQLError(_TOTAL_WITH_VIRTUAL_TABLES), apsw.SQLITE_ERROR)
        return self.current.total_changes

    def _set_native_changes(self) -> None:
        """Copy the client's changes() into SQLite, for a statement whose triggers may call it.

        Each statement inside a trigger updates changes(), and SQLite restores the value when the
        trigger ends. raftsql can't observe either event, so SQLite's own counter has to hold the
        client's value.

        SQLite has no API to set the counter. This method therefore runs a statement that changes
        the required number of rows. The statement timeout applies, because the client controls that
        number.

        The statement runs even if SQLite's counter already has the right value. That value differs
        between nodes, and a replay must not do work that the leader's timeout hasn't covered.
        """
        connection = self._connection
        rowid = connection.last_insert_rowid()
        try:
            with self._authorizer.disabled():
                connection.execute(_CHANGE_ROWS, (self.changes,))
        finally:
            connection.set_last_insert_rowid(rowid)
        self._total_offset -= connection.changes()
