"""Keeps writes from using the largest rowid.

Once a table contains the rowid 2^63 - 1, SQLite chooses further rowids with a random number
generator that a log entry cannot seed. A write that uses the largest rowid is therefore rolled
back.

SQLite's update hook reports every written rowid, but it costs 0.5 µs per row. If a statement's
bytecode shows that last_insert_rowid() reports every rowid that the statement writes, the hook is
disabled. last_insert_rowid() is then checked after the statement.
"""

from __future__ import annotations

from typing import Any, Final

import apsw

from raftsql.engine.errors import StatementFailure
from raftsql.sql.commands import ErrorCode, Failed

MAX_ROWID: Final = (1 << 63) - 2
"""The largest rowid that a write may use."""

ROWID_TOO_HIGH: Final = Failed(
    ErrorCode.NONDETERMINISTIC,
    apsw.SQLITE_FULL,
    f"rowid {MAX_ROWID + 1} is not allowed, because SQLite would assign later rowids at random",
)

_OPAQUE_OPCODES: Final = frozenset({"Program", "VUpdate", "RowCell"})
"""Opcodes that write rows indirectly: triggers, virtual tables, and bulk copies of tables."""

_LOOP_OPCODES: Final = frozenset({"Next", "Prev", "Yield", "VNext", "SorterNext", "RowSetRead"})


def hides_rowids(program: list[Any], *, sets_rowid: bool) -> bool:
    """Return whether a statement needs the update hook to detect a write of the largest rowid.

    The hook is needed if the statement can write a rowid that last_insert_rowid() doesn't report.

    `program` is the result of EXPLAIN. `sets_rowid` means that last_insert_rowid() will return the
    rowid of the row that the statement writes.
    """
    names = {row[1] for row in program}
    if names & _OPAQUE_OPCODES:
        return True
    loops = bool(names & _LOOP_OPCODES)
    written = {row[2] for row in program if row[1] == "OpenWrite"}
    if loops and any(row[1] == "NewRowid" and row[2] in written for row in program):
        return True  # SQLite could assign the largest rowid, and a random one to the next row.
    # Without MustBeInt, the statement gives no explicit rowid: SQLite chooses or keeps the rowid.
    return "MustBeInt" in names and (loops or not sets_rowid)


class RowidGuard:
    """Watches the rowids that statements write on one connection."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._is_hooked = False
        self.is_exceeded = False
        """Whether the current statement has written a rowid above MAX_ROWID."""

    def start(self, *, use_hook: bool) -> None:
        """Start watching a statement."""
        self.is_exceeded = False
        if use_hook != self._is_hooked:
            self._is_hooked = use_hook
            self._connection.set_update_hook(self._on_update if use_hook else None)

    def check(self, *, inserts: bool) -> None:
        """Raise StatementFailure if the statement has written a rowid above MAX_ROWID."""
        if inserts and not self._is_hooked:
            self.is_exceeded = self._connection.last_insert_rowid() > MAX_ROWID
        if self.is_exceeded:
            raise StatementFailure(ROWID_TOO_HIGH, ran=True)

    def _on_update(self, operation: int, schema: str, table: str, rowid: int) -> None:
        if rowid > MAX_ROWID and operation != apsw.SQLITE_DELETE:
            self.is_exceeded = True
