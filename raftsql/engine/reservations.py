"""Reserves rowids on the leader, so that concurrent transactions can insert into one table.

The rows of an open concurrent transaction are usually not in the database, so SQLite would give
their rowids to the next INSERT. The leader therefore keeps the highest reserved rowid of each
table, and passes explicit rowids above it to later INSERTs (`raftsql.sql.inserts`). The log
contains the rewritten statements, so followers need no reservations.

Some writes choose rowids where the leader cannot pass one, such as INSERT ... SELECT or a trigger.
If such a write takes a reserved rowid, the concurrent transaction fails with a conflict.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from raftsql.engine.chunks import needs_chunks
from raftsql.engine.compiler import CompiledStatement
from raftsql.engine.rowids import MAX_ROWID
from raftsql.engine.schema import HAS_ROWID_SQL
from raftsql.engine.statements import COMMAND_ERRORS, Statements
from raftsql.engine.writer import Writer
from raftsql.sql.access import fold_name
from raftsql.sql.classify import leading_word
from raftsql.sql.commands import Batch, Many, Statement, Work, decode_many, decode_statement, encode
from raftsql.sql.inserts import (
    ROWID_NAMES,
    InsertTemplate,
    RowidSource,
    RowidTable,
    insert_template,
)
from raftsql_common.tokens import ascii_upper, iter_tokens, quoted

MAX_REWRITTEN_CHARACTERS: Final = 48 << 10
"""Maximum length of an INSERT that gets explicit rowids. It stays below SQLite's limit on the
number of parameters even with one more parameter for each row."""

MAX_REWRITTEN_ROWS: Final = 10_000
"""Maximum number of rows that get explicit rowids in one request."""

MAX_REWRITTEN_REQUEST_BYTES: Final = 256 << 10
"""Maximum size of an autocommit write that gets explicit rowids."""

MAX_CACHED_CHARACTERS: Final = 4 << 20
"""Maximum total length of the INSERTs whose templates are cached."""


@dataclass(frozen=True)
class Insert:
    """An INSERT into a table with rowids."""

    table: str
    rowid: str
    """A name of the table's rowid, in quotes."""
    template: InsertTemplate | None
    """None if the statement cannot be rewritten."""


@dataclass(frozen=True)
class Reservation:
    """The consecutive rowids that one request inserts."""

    insert: Insert
    first: int
    last: int


@dataclass
class _ReservedTable:
    highest_rowid: int = 0
    reservations: int = 0


class UnsupportedInsert(Exception):
    """SQLite may choose rowids for a statement, and the leader cannot choose them instead."""


class RowidReservations:
    """The rowids that open concurrent transactions have used."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._tables: dict[str, _ReservedTable] = {}
        self._inserts: dict[str, Insert | None] = {}
        """The analyzed statements, by their original SQL."""
        self._cached_characters = 0
        self._schema = writer.statements.schema
        """The schema that `_inserts` is valid for."""

    def reserve(self, statement: Statement | Batch) -> tuple[Statement | Batch, Reservation | None]:
        """Reserve rowids for a statement, and return the statement that uses them.

        Raises:
            UnsupportedInsert: The statement's rowids cannot be reserved.
        """
        insert = self._analyze(statement.sql)
        if insert is None:
            return statement, None
        statement, reservation = self._rewrite(statement, insert, self._highest_used(insert))
        if reservation is not None:
            table = self._tables.setdefault(insert.table, _ReservedTable())
            table.highest_rowid = reservation.last
            table.reservations += 1
        return statement, reservation

    def release(self, reservation: Reservation) -> None:
        """End a reservation, because its transaction has committed or rolled back."""
        table = self._tables[reservation.insert.table]
        table.reservations -= 1
        if table.reservations == 0:
            del self._tables[reservation.insert.table]

    def is_free(self, reservation: Reservation) -> bool:
        """Return whether no row has taken one of the reserved rowids."""
        insert = reservation.insert
        sql = f"SELECT 1 FROM {quoted(insert.table)} WHERE {insert.rowid} BETWEEN ? AND ? LIMIT 1"
        bounds = [reservation.first, reservation.last]
        return not self._writer.statements.execute_internal(sql, bounds)

    def avoid(self, statement: Statement | Batch) -> Statement | Batch:
        """Rewrite the statement of a write that holds the write lock, if SQLite would give it a
        reserved rowid. Otherwise return the same object."""
        insert = self._analyze(statement.sql) if self._tables else None
        if insert is None or insert.table not in self._tables:
            return statement
        highest_used = self._highest_used(insert)
        if highest_used >= self._tables[insert.table].highest_rowid:
            return statement
        try:
            return self._rewrite(statement, insert, highest_used)[0]
        except UnsupportedInsert:
            return statement

    def avoid_in_request(self, work: Work, body: bytes) -> bytes:
        """Apply `avoid` to the packed body of an autocommit write, unless it is a script."""
        if not self._tables or work is Work.SCRIPT or len(body) > MAX_REWRITTEN_REQUEST_BYTES:
            return body
        try:
            original = (
                Batch(decode_many(body), body) if work is Work.MANY else decode_statement(body)
            )
        except msgspec.MsgspecError:
            return body  # Executing the request reports the error.
        statement = self.avoid(original)
        if statement is original:
            return body
        packed = statement.body if isinstance(statement, Batch) else encode(statement)
        return body if needs_chunks(packed) else packed

    def can_reserve(self, statement: Statement | Batch) -> bool:
        """Return whether `reserve` is known to succeed for an INSERT. This runs no SQL."""
        if self._writer.statements.schema is not self._schema or statement.sql not in self._inserts:
            return False
        insert = self._inserts[statement.sql]
        if insert is None:
            return True
        return (
            insert.template is not None
            and isinstance(statement, Statement)
            and insert.template.source(statement.parameters) is not RowidSource.UNKNOWN
        )

    def rewritten_sql(self, sql: str) -> str | None:
        """Return the SQL that has been executed in place of `sql`, if there is any."""
        is_current = self._writer.statements.schema is self._schema
        insert = self._inserts.get(sql) if is_current else None
        return None if insert is None or insert.template is None else insert.template.sql

    def _rewrite(
        self, statement: Statement | Batch, insert: Insert, highest_used: int
    ) -> tuple[Statement | Batch, Reservation | None]:
        template = insert.template
        if template is None:
            raise UnsupportedInsert
        rows = statement.many.rows if isinstance(statement, Batch) else [statement.parameters]
        count = len(rows) * template.row_count
        if count > MAX_REWRITTEN_ROWS:
            raise UnsupportedInsert
        sources = {template.source(row) for row in rows}
        if sources <= {RowidSource.EXPLICIT}:
            return statement, None
        reserved = self._tables.get(insert.table, _ReservedTable())
        first = max(highest_used, reserved.highest_rowid) + 1
        if sources != {RowidSource.GENERATED} or first + count > MAX_ROWID:
            raise UnsupportedInsert
        bound = [template.bind(row, first + n * template.row_count) for n, row in enumerate(rows)]
        reservation = Reservation(insert, first, first + count - 1)
        if isinstance(statement, Batch):
            many = Many(template.sql, bound)
            return Batch(many, encode(many)), reservation
        return Statement(template.sql, bound[0]), reservation

    def _highest_used(self, insert: Insert) -> int:
        """Return the rowid before the one that SQLite would choose next."""
        statements = self._writer.statements
        query = statements.execute_internal
        values = query(f"SELECT max({insert.rowid}) FROM {quoted(insert.table)}")
        if "sqlite_sequence" in statements.schema.kinds:
            sql = "SELECT CAST(seq AS INTEGER) FROM sqlite_sequence WHERE name = ? COLLATE NOCASE"
            values += query(sql, [insert.table])
        return max((value for (value,) in values if value is not None), default=0)

    def _analyze(self, sql: str) -> Insert | None:
        """Return None if a statement is invalid, or inserts into no table with rowids."""
        statements = self._writer.statements
        if statements.schema is not self._schema or self._cached_characters > MAX_CACHED_CHARACTERS:
            self._inserts, self._cached_characters, self._schema = {}, 0, statements.schema
        if sql not in self._inserts:
            if leading_word(sql) not in ("INSERT", "REPLACE", "WITH"):
                return None
            try:
                compiled = statements.compiler.describe(sql)
            except COMMAND_ERRORS:
                return None  # Executing the original statement reports the error.
            self._inserts[sql] = _analyze_insert(statements, sql, compiled)
            self._cached_characters += len(sql)
        return self._inserts[sql]


def _analyze_insert(statements: Statements, sql: str, compiled: CompiledStatement) -> Insert | None:
    name = compiled.target
    if name is None or statements.execute_internal(HAS_ROWID_SQL, [name]) != [(1,)]:
        return None
    table = _rowid_table(statements, name)
    is_supported = (
        len(sql) <= MAX_REWRITTEN_CHARACTERS
        and not name.startswith("sqlite_")
        and not any(_inserts_into(trigger, name) for trigger in _triggers(statements))
    )
    template = insert_template(sql, table) if is_supported else None
    return Insert(name, quoted(table.rowid_names[0]) if table.rowid_names else "NULL", template)


def _rowid_table(statements: Statements, name: str) -> RowidTable:
    query = statements.execute_internal
    columns = query("SELECT name, hidden, pk FROM pragma_table_xinfo(?)", [name])
    # A primary key without an index of its own is the rowid.
    has_key_index = query("SELECT 1 FROM pragma_index_list(?) WHERE origin = 'pk'", [name])
    aliases = [] if has_key_index else [column for column, _, is_key in columns if is_key]
    taken = {ascii_upper(column) for column, _, _ in columns}
    return RowidTable(
        columns=[column for column, hidden, _ in columns if not hidden],
        rowid_names=aliases + [each for each in ROWID_NAMES if each not in taken],
    )


def _triggers(statements: Statements) -> list[str]:
    return [statements.schema.definitions[name] for name in statements.schema.triggers]


def _inserts_into(trigger: str, table: str) -> bool:
    """Return whether a trigger inserts into a table. If an INSERT into that table fired the
    trigger, the trigger's row could take a rowid that was reserved for a later row."""
    return any(
        first.key == "INTO" and fold_name(second.key) == table
        for first, second in pairwise(iter_tokens(trigger))
    )
