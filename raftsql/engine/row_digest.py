"""Computes a digest of the rows that a statement writes, while nodes run different builds.

The digest of a statement's result covers the row count and the returned rows, but not the stored
values. That is enough between identical builds, which compute identical values. Another build may
store a different value for `sin(?)`, or update other rows because it chooses another query plan.

While builds are mixed, the leader therefore also logs a *row digest*. A node with another build
commits the write only if it computes the same row digest (see `replay.py`). The digest is a sum
over all changed rows, so it doesn't depend on the order in which a query plan visits them.

The rows come from SQLite's preupdate hook. SQLite compiles statements differently if a hook is
installed, so all nodes install the hook at the same log entry (`ClusterState.has_mixed_builds`).

See docs/decisions/0030-rolling-upgrades.md.
"""

from __future__ import annotations

from collections import defaultdict
from hashlib import blake2b
from typing import Final

import apsw

from raftsql.engine.authorizer import INTERNAL_PREFIX, Authorizer
from raftsql.engine.schema import GENERATED_STORED, PLAIN, rowid_name, stored_columns
from raftsql.engine.statements import Statements
from raftsql.sql.access import fold_name
from raftsql.sql.commands import encode
from raftsql_common.tokens import quoted

DIGEST_BYTES: Final = 7
"""The size of a row digest. A digest fits in a signed 64-bit integer."""


class RowDigest:
    """Computes the row digest of one statement at a time, on the writer connection."""

    def __init__(self, statements: Statements, authorizer: Authorizer) -> None:
        self._statements = statements
        self._authorizer = authorizer
        self._sum: int | None = None
        """The digest so far, or None if no digest is being computed."""
        self._schema_version = 0
        self._sequences: set[tuple[object, ...]] = set()
        """The rows of sqlite_sequence before the statement."""
        self._unread: dict[str, set[int]] = defaultdict(set)
        """The rowids of the changed rows whose values the hook could not report, by table."""
        statements.connection.preupdate_hook(self._on_change, id=self)

    def start(self) -> None:
        """Start the digest of the next statement."""
        self._sum, self._schema_version = 0, self._read_schema_version()
        self._sequences = self._read_sequences()
        self._unread.clear()

    def finish(self) -> int | None:
        """Return the digest, or None if the statement has effects that a digest can't cover.

        The hook reports neither schema changes nor the rows of CREATE TABLE AS, and it can't report
        text that is not valid UTF-8.
        """
        if self._read_schema_version() != self._schema_version:
            self._sum = None
        if self._sum is not None:
            for row in self._read_sequences() - self._sequences:
                self._add(row)
        if self._sum is not None and self._unread:
            self._add_unread_rows()
        total, self._sum = self._sum, None
        return None if total is None else total % (1 << 8 * DIGEST_BYTES)

    def _read_schema_version(self) -> int:
        return int(self._statements.execute_internal("PRAGMA schema_version")[0][0])

    def _read_sequences(self) -> set[tuple[object, ...]]:
        """Return the AUTOINCREMENT counters, whose automatic updates the hook doesn't report.

        A counter can advance although no row changes, for example in INSERT OR IGNORE.
        """
        if not self._statements.connection.table_exists("main", "sqlite_sequence"):
            return set()
        query = "SELECT rowid, CAST(seq AS BLOB) FROM main.sqlite_sequence"
        return set(map(tuple, self._statements.execute_internal(query)))

    def _on_change(self, update: apsw.PreUpdate) -> None:
        table = update.table_name
        if self._sum is None or table.startswith(INTERNAL_PREFIX):
            return
        if fold_name(table) in self._statements.schema.segments:
            return  # These rows differ even between identical builds.
        change = (table, update.op, update.rowid, update.rowid_new)
        try:
            self._add((change, update.old, update.new))
        except apsw.RangeError:  # The table has a VIRTUAL generated column.
            self._add(change)
            self._unread[table].add(update.rowid_new)
        except UnicodeDecodeError:
            self._sum = None

    def _add_unread_rows(self) -> None:
        """Read the rows that the hook could not report, and add them to the digest."""
        connection, authorizer = self._statements.connection, self._authorizer
        internal, authorizer.internal = authorizer.internal, True
        try:
            for table, rowids in self._unread.items():
                key = rowid_name(connection, table)
                if key is None:
                    self._sum = None
                    return
                columns = ", ".join(stored_columns(connection, table, (PLAIN, GENERATED_STORED)))
                query = f"SELECT {columns} FROM main.{quoted(table)} WHERE {key} = ?"
                for row in connection.executemany(query, [(rowid,) for rowid in rowids]):
                    self._add((table, row))
        except UnicodeDecodeError:
            self._sum = None
        finally:
            authorizer.internal = internal

    def _add(self, item: object) -> None:
        assert self._sum is not None, "a digest is being computed"
        self._sum += int.from_bytes(blake2b(encode(item), digest_size=DIGEST_BYTES).digest())
