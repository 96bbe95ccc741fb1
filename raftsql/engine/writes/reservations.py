"""Reserves rowids on the leader, so that concurrent transactions can insert into one table.

The rows of an open concurrent transaction are usually not in the database, so SQLite would give
their rowids to the next INSERT. The leader therefore keeps the highest reserved rowid of each
table, and passes higher rowids explicitly to later INSERTs (`raftsql.sql.inserts`). The log
contains the rewritten statements, so followers need no reservations.

If any trigger inserts into a table, the table gets no reservations. A trigger therefore never takes
a reserved rowid. An INSERT that cannot be rewritten, such as INSERT ... SELECT, may take a reserved
rowid. The transaction that made the reservation then fails with a conflict. With AUTOINCREMENT, it
must fail even if the other row has been deleted again, so such an INSERT marks the table's
reservations as *contested*.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple, cast

import apsw
from msgspec import Struct

from raftsql.engine.sqlite.schema import HAS_ROWID_SQL
from raftsql.engine.statements.changed_rows import MAX_ROWID
from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.statements.runner import COMMAND_ERRORS, Sender, Statements
from raftsql.engine.writes.chunks import CHUNK_BYTES, needs_chunks
from raftsql.engine.writes.writer import Writer
from raftsql.sql.classify import leading_word
from raftsql.sql.commands import ExecuteMany, decode_many, decode_script, decode_statement, encode
from raftsql.sql.inserts import (
    ROWID_NAMES,
    Insert,
    RowidSource,
    RowidTable,
    insert_template,
)
from raftsql_common.stored_types import Done, Many, Statement, Work
from raftsql_common.tokens import ascii_upper, quoted

MAX_REWRITTEN_CHARACTERS: Final = 48 << 10
"""Maximum length of an INSERT that gets explicit rowids, and of its table's column names."""

MAX_REWRITTEN_ROWS: Final = 100_000
"""Maximum number of rows that get explicit rowids in one statement or `executemany`."""

MAX_REWRITTEN_REQUEST_BYTES: Final = 8 << 20
"""Maximum size of an autocommit write that gets explicit rowids, before and after the rewrite."""

MAX_COUNTERS: Final = 2_000
"""Maximum number of rows in sqlite_sequence for which rowids are reserved."""

# The event loop may run this query, and clients can store anything in sqlite_sequence. The query
# therefore reads a limited number of rows, and no large values.
_COUNTER_SQL: Final = f"""
    SELECT count(*), max(counter) FROM (
        SELECT CASE
            WHEN octet_length(name) IS NOT octet_length(?1) OR name != ?1 COLLATE NOCASE THEN NULL
            WHEN octet_length(seq) > 100 THEN {MAX_ROWID}
            ELSE CAST(seq AS INTEGER)
        END AS counter
        FROM sqlite_sequence LIMIT {MAX_COUNTERS + 1}
    )
"""


class ReservedRowids(Struct, eq=False):
    """The consecutive rowids that one request inserts."""

    insert: Insert
    first: int
    last: int
    is_contested: bool = False
    """Whether another client has run an INSERT that may have used one of the rowids."""


@dataclass
class _ReservedTable:
    highest_rowid: int = 0
    reservations: set[ReservedRowids] = field(default_factory=set)


@dataclass
class AutocommitWrite:
    """The request of an autocommit write.

    If `RowidReservations.run` rewrites the SQL, the rewritten request replaces `body`.
    """

    work: Work
    body: bytes
    statement: Statement | ExecuteMany | None
    """The decoded `body`, or None if it has yet to be decoded."""


class Rewritten(NamedTuple):
    """The statement to execute, and its reserved rowids, if any."""

    statement: Statement | ExecuteMany
    reservation: ReservedRowids | None = None
    explicit_table: str | None = None
    """The table into which the statement inserts rowids of the client's choice, if any."""


class RowidReservations:
    """The rowids that open concurrent transactions have used."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self.tables: dict[str, _ReservedTable] = {}
        """The tables with reserved rowids. While there are none, other writes need no rewriting."""

    def reserve(self, statement: Statement | ExecuteMany, user: int) -> Rewritten | None:
        """Reserve rowids for a statement of a concurrent transaction.

        Return None if the statement may generate rowids but cannot be rewritten.
        """
        insert = self._analyze(statement.sql, user)
        # The analysis may be cached for another user. A denied INSERT must not use up rowids.
        if insert is None or not self._writer.statements.compiler.may_write(insert.table, user):
            return Rewritten(statement)
        if insert.template is None:
            return None
        rewritten = self._rewrite(statement, insert, self._highest_used(insert))
        if rewritten is not None and rewritten.reservation is not None:
            table = self.tables.get(insert.table) or _ReservedTable()
            self.tables[insert.table] = table
            table.highest_rowid = rewritten.reservation.last
            table.reservations.add(rewritten.reservation)
        return rewritten

    def release(self, reservation: ReservedRowids) -> None:
        """End a reservation, because its transaction has committed or rolled back."""
        table = self.tables[reservation.insert.table]
        table.reservations.remove(reservation)
        if not table.reservations:
            del self.tables[reservation.insert.table]

    def cancel(self, reservation: ReservedRowids) -> None:
        """End the latest reservation, and make its rowids available again."""
        self.tables[reservation.insert.table].highest_rowid = reservation.first - 1
        self.release(reservation)

    def is_free(self, reservation: ReservedRowids) -> bool:
        """Return whether all rowids in `reservation` are still unused in the table."""
        insert = reservation.insert
        if reservation.is_contested and (self._counter(insert) or 0) >= reservation.first:
            return False
        for rowid in range(reservation.first, reservation.last + 1):
            if self._writer.statements.execute_internal(insert.exists_sql, [rowid]):
                return False
        return True

    def avoid(self, statement: Statement | ExecuteMany, user: int) -> Statement | ExecuteMany:
        """Rewrite a statement of an ordinary write, so that its rows skip the reserved rowids.

        Return `statement` itself if a rewrite is unnecessary or impossible.
        """
        insert = self._analyze(statement.sql, user) if self.tables else None
        if insert is None or insert.table not in self.tables:
            return statement
        highest_used = 0 if insert.template is None else self._highest_used(insert)
        rewritten = self._rewrite(statement, insert, highest_used)
        if rewritten is None or rewritten.reservation is None:
            self.contest([insert.table])
            return statement
        is_needed = highest_used < self.tables[insert.table].highest_rowid
        return rewritten.statement if is_needed else statement

    def contest(self, tables: Iterable[str], own: Collection[ReservedRowids] = ()) -> None:
        """Record an INSERT into `tables` that doesn't skip the reserved rowids.

        `own` holds the reservations of the transaction that runs the INSERT.
        """
        for name in self.tables.keys() & tables:
            for reservation in self.tables[name].reservations.difference(own):
                reservation.is_contested = True

    def _contest_target(self, sql: str, user: int) -> None:
        if insert := self._analyze(sql, user):
            self.contest([insert.table])

    def run(self, write: AutocommitWrite, sender: Sender) -> Done:
        """Run an autocommit write with `avoid` applied to its statements, and update its body.

        Raises:
            msgspec.MsgspecError: The body is malformed.
            COMMAND_ERRORS: The write failed.
        """
        statements, body, user = self._writer.statements, write.body, sender.user
        if len(body) > MAX_REWRITTEN_REQUEST_BYTES:
            # Decoding the request twice would be slow, so assume that it inserts into every table.
            self.contest(self.tables)
        else:
            # The rewrite must not make a request too large for one log entry. The request may be
            # in a batch with other writes, and a write that needs chunks must be alone.
            max_bytes = MAX_REWRITTEN_REQUEST_BYTES if needs_chunks(body) else CHUNK_BYTES
            if write.work is Work.SCRIPT:
                script = decode_script(body)
                done = statements.script(
                    self._avoid_in(script, max_bytes - len(body), user), sender
                )
                write.body = encode(script)
                return done
            is_many = write.work is Work.MANY
            original = write.statement = write.statement or (
                ExecuteMany(decode_many(body), body) if is_many else decode_statement(body)
            )
            statement = self.avoid(original, user)
            if statement is not original and len(packed := packed_form(statement)) <= max_bytes:
                write.body, write.statement = packed, None
            elif statement is not original:
                self._contest_target(original.sql, user)
        return statements.run(write.work, write.body, sender, write.statement)

    def _avoid_in(
        self, script: list[Statement], spare_bytes: int, user: int
    ) -> Iterator[Statement]:
        """Rewrite a script in place. Each statement is rewritten just before it runs, because the
        earlier ones may have changed the schema or used rowids."""
        for index, original in enumerate(script):
            statement = self.avoid(original, user)
            if statement is not original and isinstance(statement, Statement):
                spare_bytes -= len(encode(statement)) - len(encode(original))
                if spare_bytes >= 0:
                    script[index] = statement
                else:
                    self._contest_target(original.sql, user)
            yield script[index]

    def _rewrite(
        self, statement: Statement | ExecuteMany, insert: Insert, highest_used: int
    ) -> Rewritten | None:
        template = insert.template
        if template is None:
            return None
        rows = statement.many.rows if isinstance(statement, ExecuteMany) else [statement.parameters]
        count = len(rows) * template.row_count
        if count > MAX_REWRITTEN_ROWS:
            return None
        sources = set(map(template.source, rows))
        if sources <= {RowidSource.EXPLICIT}:
            return Rewritten(statement, explicit_table=insert.table)
        reserved = self.tables.get(insert.table)
        first = max(highest_used, 0 if reserved is None else reserved.highest_rowid) + 1
        if sources != {RowidSource.GENERATED} or first + count > MAX_ROWID:
            return None
        bound = list(map(template.bind, rows, range(first, first + count, count // len(rows))))
        reservation = ReservedRowids(insert, first, first + count - 1)
        if isinstance(statement, ExecuteMany):
            many = Many(template.sql, bound)
            return Rewritten(ExecuteMany(many, encode(many)), reservation)
        return Rewritten(Statement(template.sql, bound[0]), reservation)

    def _highest_used(self, insert: Insert) -> int:
        """Return the target table's highest rowid, or its AUTOINCREMENT counter if that is higher.

        If the result is unknown, return MAX_ROWID, above which nothing can be reserved.
        """
        try:
            ((highest,),) = self._writer.statements.execute_internal(insert.highest_sql)
        except apsw.CorruptError:  # No checksum has failed, so only the INSERT should fail.
            return MAX_ROWID
        return max(highest or 0, self._counter(insert) or 0)

    def _counter(self, insert: Insert) -> int | None:
        """Return the target table's AUTOINCREMENT counter, if it has one."""
        statements = self._writer.statements
        if "sqlite_sequence" not in statements.schema.kinds:
            return None
        ((rows, counter),) = statements.execute_internal(_COUNTER_SQL, [insert.table])
        return MAX_ROWID if rows > MAX_COUNTERS else cast(int | None, counter)

    def _analyze(self, sql: str, user: int) -> Insert | None:
        """Describe an INSERT into a table with rowids. Return None for any other statement."""
        statements = self._writer.statements
        compiler = statements.compiler
        plan = compiler.cache.get(sql)
        if plan is None:
            if leading_word(sql) not in ("INSERT", "REPLACE", "WITH"):
                return None
            try:
                plan = compiler.describe(sql, user)
            except COMMAND_ERRORS:
                return None  # Executing the original statement reports the error.
            if plan.effects.changes_rows and not plan.effects.changes_schema:
                compiler.remember(sql, plan)  # Perhaps only the rewritten statement ever runs.
        if not plan.is_analyzed:
            compiler.set_insert(plan, _analyze_insert(statements, sql, plan))
        return plan.insert


def packed_form(statement: Statement | ExecuteMany) -> bytes:
    """Return the body of the request that runs a statement."""
    return statement.body if isinstance(statement, ExecuteMany) else encode(statement)


def _analyze_insert(statements: Statements, sql: str, compiled: CompiledStatement) -> Insert | None:
    name = compiled.target
    if name is None or statements.execute_internal(HAS_ROWID_SQL, [name]) != [(1,)]:
        return None
    table = _rowid_table(statements, name)
    is_supported = (
        len(sql) <= MAX_REWRITTEN_CHARACTERS
        and sum(map(len, table.columns)) <= MAX_REWRITTEN_CHARACTERS
        and not name.startswith("sqlite_")
        and not any(name in trigger.inserts for trigger in statements.schema.triggers.values())
    )
    template = insert_template(sql, table) if is_supported else None
    if template is None:
        return Insert(name)
    target, rowid = quoted(name), quoted(table.rowid_names[0])
    # With outdated or edited statistics, SQLite would scan an index for the maximum, or the whole
    # table for a range of rowids.
    highest = f"SELECT max({rowid}) FROM {target} NOT INDEXED"
    return Insert(name, template, highest, f"SELECT 1 FROM {target} WHERE {rowid} = ?")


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
