"""Runs one statement of a command on the writer, or one statement for many rows of parameters.

A new text is compiled under the authorizer, and the findings become its `CachedStatement`. Later
runs use that and SQLite's statement cache. The cache is dropped when the schema changes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from operator import length_hint
from typing import TYPE_CHECKING, Any, Final

import apsw

from raftsql.engine.authorizer import Authorizer
from raftsql.engine.connection import (
    NO_LIMIT,
    GrowthLimit,
    PinnedEnvironment,
    StepBudget,
    coded,
    hide_addresses,
)
from raftsql.engine.errors import (
    BINDING_ERRORS,
    FOREIGN_KEY_FAILED,
    SQL_ERRORS,
    STEP_LIMIT_EXCEEDED,
    BudgetExceeded,
    answer_to,
)
from raftsql.engine.schema import (
    HAS_ROW_NUMBERS_SQL,
    OBJECTS_SQL,
    ROWID_MAX,
    STANDS_UPON,
    TABLES_SQL,
    TOO_HIGH,
    added_query,
    feeds_index,
    first_uses,
    governing,
    is_full_text,
    misplaced,
    multiplies,
    needs_watching,
    pending,
    unasked,
    with_shadows,
)
from raftsql.sql.access import NO_USERS, SHAPES, Access, Rights, Use, folded
from raftsql.sql.admission import INTEGER_MAX
from raftsql.sql.commands import (
    STEPS_PER_UNIT,
    ZERO_COUNTERS,
    Column,
    Counters,
    Done,
    Failed,
    Many,
    Parameters,
    Refusal,
    Statement,
    Value,
)

if TYPE_CHECKING:
    from raftsql.engine.changes import Recorder

PLANS_MAX: Final = 4_096
"""Cached texts; programs that write values into their SQL would fill any memory."""

PLANS_CHARACTERS_MAX: Final = 16 << 20
"""Characters of all cached texts."""

ROWS_BYTES_MAX: Final = 8 * 1024 * 1024
"""Bytes that RETURNING may give back in one command, which is answered in one message."""

NO_COUNT: Final = -1
"""`rowcount` of a statement that is not an INSERT, UPDATE or DELETE, as in Python's sqlite3."""

_BLANK: Final = re.compile(r"(?:[\s\ufeff]+|--[^\n]*(?:\n|\Z)|/\*.*?(?:\*/|\Z)|;)*", re.DOTALL)

_WORD: Final = re.compile(r"[A-Za-z]*")

_WHERE: Final = re.compile(r"\bWHERE\b", re.IGNORECASE)

_ROWS_CHANGERS: Final = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"})

TOO_MANY_ROWS: Final = Failed(
    Refusal.SQL,
    apsw.SQLITE_TOOBIG,
    f"the statement returns more than {ROWS_BYTES_MAX} bytes of rows; it was undone",
)

TOO_MANY_READ: Final = Failed(
    Refusal.SQL,
    apsw.SQLITE_TOOBIG,
    f"the query returns more than {ROWS_BYTES_MAX} bytes of rows, which is too much inside a "
    "transaction that writes: read them in parts (LIMIT), or before its first write",
)

SET_CHANGES: Final = """
    WITH RECURSIVE row(number) AS (SELECT 1 UNION ALL SELECT number + 1 FROM row WHERE number < ?)
    INSERT INTO sqlite_raftsql_facts(name, value) SELECT 'format', x'' FROM row WHERE true
    ON CONFLICT(name) DO UPDATE SET value = value
"""
"""Sets the result of changes(). SQLite has no other way than to change as many rows: this updates
one row that often, without changing its value."""

VIRTUAL_TOTAL: Final = (
    "total_changes() has no answer in a write while the database has virtual tables: their own"
    " changes differ between nodes. Ask for it with a SELECT of its own"
)

ONE_STATEMENT: Final = Failed(
    Refusal.SQL, apsw.SQLITE_MISUSE, "a command holds one statement; use a script for several"
)

TELLS_CURSOR: Final = Failed(
    Refusal.DETERMINISM,
    0,
    "a full-text table's column of its own name counts the searches of one process, which differ"
    " between nodes: write `docs MATCH …`, and give functions of full-text search the table's name",
)


class Undo(Exception):
    """Ends a command with an answer; if the statement `ran`, its changes have to be undone."""

    def __init__(self, answer: Failed, *, ran: bool) -> None:
        super().__init__(answer.message)
        self.answer = answer
        self.ran = ran


@dataclass(slots=True)
class CachedStatement:
    """The findings about a text from when it was compiled."""

    columns: list[Column] | None = None
    changes_rows: bool = False
    inserts: bool = False
    reads: bool = True
    uses_counters: bool = False
    """Whether it may call changes(), total_changes() or last_insert_rowid()."""
    changes_schema: bool = False
    explains: bool = False
    """Whether it is an EXPLAIN. None may be cached: after a change of the schema, SQLite reads
    freed memory when it runs one that is still prepared."""
    leaps: bool = False
    """Whether a single step may take time proportional to a table's size, so that counting steps
    does not show how long it takes."""
    writes_virtual: bool = False
    """Whether it changes a virtual table, which may keep rows in memory until it is flushed."""
    target: str | None = None
    """The table that it inserts into."""
    plain: bool = False
    """Whether its answer is a count of rows and no more."""
    uses: frozenset[Use] = frozenset()
    """The rights that its user needs."""
    is_known: bool = False
    """Whether `promote` has examined it."""
    is_quick: bool = False
    """Whether it may take the short branch of `Statements.command`."""
    sets_rowid: bool = False
    """Whether last_insert_rowid() is this statement's own whenever it counts a row."""


def leading_word(sql: str) -> str:
    """Return the first word of a statement in capitals."""
    blank = _BLANK.match(sql)
    word = _WORD.match(sql, blank.end() if blank else 0)
    return word.group().upper() if word else ""


def _is_blank(sql: str, start: int = 0) -> bool:
    blank = _BLANK.match(sql, start)
    return blank is not None and blank.end() == len(sql)


class Statements:
    """Runs the statements of commands on the writer's connection."""

    def __init__(
        self,
        connection: apsw.Connection,
        pinned: PinnedEnvironment,
        authorizer: Authorizer,
        steps: StepBudget,
    ) -> None:
        self.connection = connection
        self.pinned = pinned
        self.authorizer = authorizer
        self.steps = steps
        self.plans: dict[str, CachedStatement] = {}
        self.quick: dict[str, CachedStatement] = {}
        """Texts that need no more than to be executed and counted, for the current user."""
        self._characters = 0
        self._quick_of = {0: self.quick}
        """The same for each user, by number."""
        self._user = 0
        self.access = NO_USERS
        self.rights: Rights | None = None
        """The rights of the current user; None allows everything."""
        self._tables: dict[str, str] = {}
        """The table whose grant counts, for each table; kept while there are users."""
        self.defers = False
        """Whether any foreign key of the schema is deferred."""
        self.virtual = False
        """Whether there are virtual tables, whose writes depend on their history."""
        self.gathering = False
        """Whether a virtual table may have rows in memory since the last flush."""
        self.has_taught = False
        """Whether a virtual table was written to since the transaction began."""
        self.deferring = False
        """Whether the client's settings defer all foreign keys."""
        self.plain_tables: frozenset[str] = frozenset()
        """The tables that are neither virtual nor SQLite's or raftsql's own."""
        self.recorder: Recorder | None = None
        """Records changes while the cluster is watched."""
        self.misplaced: tuple[str, str] | None = None
        """An object that stands upon one of SQLite's own tables, and that table."""
        self.multiplies = False
        """Whether a generated column may call one of `MULTIPLYING_FUNCTIONS`."""
        self.uses_counters = False
        """Whether the schema itself calls changes(), total_changes() or last_insert_rowid()."""
        self.counters = ZERO_COUNTERS
        """The counters of the client's connection before the current command."""
        self._changed_before = 0
        """The result of changes() until a statement has changed rows."""
        self._total_offset = 0
        """The difference of total_changes() to the count of this connection."""
        self.asked = False
        """Whether a statement may have read the counters since they were set."""
        self.watching = self.wrote_too_high = False
        """Whether written row numbers are watched, and whether one was above ROWID_MAX."""
        self.stale = False
        """Whether the schema was changed since it was last loaded from the file."""
        self.cursor = connection.cursor()
        self._inspector = connection.cursor()
        self._inspector.exec_trace = self._inspect
        self.rows_bytes = 0
        """Bytes that RETURNING has given back so far."""
        self.counted = -1
        """Rows changed by a statement for many rows of parameters; -1 for any other."""
        self.row = -1
        """The row of parameters that failed, counted from 0."""
        self._text = ""
        self._plan: CachedStatement | None = None
        self._only_looks = False
        """Whether to compile the statement without running it."""
        connection.create_scalar_function(
            "total_changes", self._total_changes, 0, flags=apsw.SQLITE_INNOCUOUS
        )
        pinned.report_to(connection, steps, STEPS_PER_UNIT)
        self.growth = GrowthLimit(self.own)
        self.read_schema()

    def own(self, sql: str, bindings: Parameters = None, *, can_cache: bool = True) -> list[Any]:
        """Run one of raftsql's own statements, without authorizer and step limit."""
        internal, self.authorizer.internal = self.authorizer.internal, True
        limit, self.steps.limit = self.steps.limit, NO_LIMIT
        try:
            return self.connection.execute(sql, bindings, can_cache=can_cache).fetchall()
        finally:
            self.authorizer.internal, self.steps.limit = internal, limit

    def read_schema(self) -> None:
        """Load the facts about the schema that concern every command."""
        self._forget_texts()
        objects = self.own(OBJECTS_SQL)
        definitions = [(name, sql) for _, name, _, sql in objects]
        text = "\n".join(sql for _, sql in definitions).lower()
        tables = self.own(TABLES_SQL)
        kinds = with_shadows(tables)
        virtual = {name for name in kinds if kinds[name] == "virtual"}
        self.authorizer.virtual = frozenset(map(str.lower, virtual))
        self.virtual = bool(virtual)
        self.plain_tables = frozenset(
            name for name in kinds if kinds[name] == "table" and not name.startswith("sqlite_")
        )
        self.authorizer.hidden = pending(kinds)
        self.authorizer.full_text = frozenset(
            folded(name) for name, sql in definitions if name in virtual and is_full_text(sql)
        )
        self.authorizer.definitions = {
            folded(name): sql for kind, name, _, sql in objects if kind in ("view", "trigger")
        }
        self.misplaced = misplaced(kinds, objects)
        self.authorizer.unasked = unasked(definitions)
        self.defers = "deferred" in text
        self.multiplies = any(
            multiplies(sql) for name, sql in definitions if kinds.get(name) == "table"
        )
        self.uses_counters = "changes" in text or "last_insert_rowid" in text
        if self.access.on:
            self._tables = governing(tables)
        for first_use in first_uses(tables):
            with suppress(apsw.Error):
                self.own(first_use, can_cache=False)
        if self.recorder is not None:
            self.recorder.follow_schema()

    def unlearn(self) -> None:
        """Mark the schema as stale after an undo: until it is loaded again, FTS5 keeps a `rank`
        setting that was rolled back."""
        self.stale = self.stale or self.has_taught

    def _forget_texts(self) -> None:
        self.plans.clear()
        self._characters = 0
        for texts in self._quick_of.values():
            texts.clear()

    def reset_counters(self, counters: Counters) -> None:
        """Set last_insert_rowid(), changes() and total_changes() to a client's counters.

        changes() is set only when a statement may call it.
        """
        self.connection.set_last_insert_rowid(counters.last_insert_rowid)
        self.own("DELETE FROM sqlite_raftsql_position WHERE 0")
        self._changed_before = counters.changes
        self._total_offset = counters.total_changes - self.connection.total_changes()
        self.asked = False

    def _total_changes(self, *_: apsw.SQLiteValue) -> int:
        if self.virtual:
            raise coded(apsw.SQLError(VIRTUAL_TOTAL), apsw.SQLITE_ERROR)
        return min(self.total, INTEGER_MAX)  # A client may claim any number.

    def _prepare_counters(self, plan: CachedStatement) -> None:
        """Set changes() before the first step of a statement that may call it."""
        if plan.uses_counters or self.uses_counters:
            self.asked = True
            if self._changed_before > 0:
                self._set_changes(self._changed_before)
        if plan.changes_rows or self.asked:
            self._changed_before = 0

    def _set_changes(self, count: int) -> None:
        """Set changes(), within the step limit, since the client chooses the number."""
        rowid = self.connection.last_insert_rowid()
        internal, self.authorizer.internal = self.authorizer.internal, True
        try:
            self.connection.execute(SET_CHANGES, (count,))
        finally:
            self.authorizer.internal = internal
        self.connection.set_last_insert_rowid(rowid)
        self._total_offset -= count

    def command(self, sql: str, parameters: Parameters) -> Done:
        """Run the statement of a command, with the counters of its client."""
        plan = self.quick.get(sql)
        if plan is not None:  # No trigger, counter or row: execute and count.
            connection = self.connection
            if self.watching:
                self.watch(on=False)
            if plan.inserts and not plan.sets_rowid:
                connection.set_last_insert_rowid(0)
            self.cursor.execute(sql, parameters)
            changes, rowid = connection.changes(), 0
            if plan.inserts and (changes or not plan.sets_rowid):
                rowid = connection.last_insert_rowid()
                if rowid > ROWID_MAX:
                    raise Undo(TOO_HIGH, ran=True)
            return Done(changes, rowid)
        self._begin(sql)
        total = self.total
        plan, done = self.run(sql, parameters)
        return self._counted(plan, done, total, done.changes)

    def _begin(self, sql: str) -> None:
        """Reset the counters before a command."""
        plan = self.plans.get(sql)
        if plan is None or plan.uses_counters or self.uses_counters:
            self.reset_counters(self.counters)
        elif plan.inserts:
            self.connection.set_last_insert_rowid(0)
        self.rows_bytes = 0

    def _counted(self, plan: CachedStatement, done: Done, total: int, latest: int) -> Done:
        """Complete a command's answer with the counters that its client has to know."""
        last = done.last_insert_rowid if plan.inserts else 0
        counted = self.counted_since(total, done.changes, latest) if plan.changes_rows else None
        return Done(done.changes, last, done.columns, done.rows, counted)

    def many(self, body: Many) -> Done:
        """Run a command for many rows of parameters.

        The answer has the sum of their changes, and all rows of RETURNING.
        """
        if not body.rows:
            return Done(0, 0)
        self._begin(body.sql)
        total = self.total
        plan, done = _run_rows(self, body, iter(body.rows), keeps_rows=True)
        return self._counted(plan, done, total, self.connection.changes())

    @property
    def total(self) -> int:
        """The result of total_changes() for the client."""
        return self.connection.total_changes() + self._total_offset

    def counted_since(self, total: int, changes: int, latest: int) -> tuple[int, int] | None:
        """Return `Done.counted`, or None if it equals `changes`.

        The counts of virtual tables depend on their history, so with them the total is that of the
        statements.
        """
        added = max(changes, 0) if self.virtual else self.total - total
        return None if latest == added == changes else (latest, added)

    def run(self, sql: str, parameters: Parameters) -> tuple[CachedStatement, Done]:
        """Run one statement of several; the counters go on from where they stood."""
        plan, rows = self._execute(sql, parameters)
        changes = self.connection.changes() if plan.changes_rows else NO_COUNT
        return plan, Done(changes, self.connection.last_insert_rowid(), plan.columns, rows)

    def _execute(
        self, sql: str, parameters: Parameters
    ) -> tuple[CachedStatement, list[list[Value]] | None]:
        plan = self.plans.get(sql)
        if not self.watching:
            self.watch(on=True)
        self.wrote_too_high = False
        if plan is not None:
            self.authorizer.moves_savepoints = self.authorizer.changes_schema = False
            if self.rights is not None:
                self._check(plan.uses)
            if plan.leaps:
                self.steps.hurry()
            if plan.plain and not plan.is_known:
                self.promote(sql, parameters, plan)
            elif plan.is_quick:
                self.quick[sql] = plan  # Another user's command has found out.
            if plan.writes_virtual:
                self.gathering = self.has_taught = True
            self._prepare_counters(plan)
            cursor = self.cursor.execute(sql, parameters)
            rows = None if plan.columns is None else self._rows(cursor, plan)
            if self.authorizer.moves_savepoints or self.authorizer.changes_schema:
                self._follow_schema()
            self.check_rowids()
            return plan, rows
        self.authorizer.forget(sql)
        self._text, self._plan = sql, None
        # "text" in an index or a computed column would be a column as soon as one is added that is
        # called so, and an index would be of other rows than it holds: to SQLite, a damaged file.
        quoted_text = leading_word(sql) not in ("CREATE", "ALTER") or not feeds_index(sql)
        self.connection.config(apsw.SQLITE_DBCONFIG_DQS_DDL, int(quoted_text))
        try:
            if not quoted_text and (computed := added_query(sql)):
                self._compile_strictly(computed)
            cursor = self._inspector.execute(sql, parameters, can_cache=False)
        finally:
            # Also where it could not be compiled: what runs next may be compiled already.
            self.authorizer.compiling = False
            self.connection.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 1)
        plan = self._plan
        assert plan is not None, "a statement ran that was not inspected"
        rows = None if plan.columns is None else self._rows(cursor, plan)
        if not (self._follow_schema() or self.authorizer.moves_savepoints or plan.explains):
            self._remember(sql, plan)
        self.check_rowids()
        return plan, rows

    def look_at(self, sql: str) -> CachedStatement:
        """Compile a query without running it."""
        self.authorizer.forget(sql)
        self._text, self._plan, self._only_looks = sql, None, True
        nulls = apsw._null_bindings  # type: ignore[attr-defined] # What apsw.ext looks with.
        try:
            with suppress(apsw.ExecTraceAbort):
                self._inspector.execute(sql, nulls, can_cache=False)
        finally:
            self.authorizer.compiling = self._only_looks = False
        plan = self._plan or CachedStatement()
        if plan.reads and not plan.explains:
            self._remember(sql, plan)
        return plan

    def _compile_strictly(self, query: str) -> None:
        """Fail if a query takes "text" in double quotes for a string, which ALTER TABLE allows."""
        self.connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
        try:
            self.connection.execute(f"EXPLAIN {query}", can_cache=False).fetchall()
        except apsw.Error as error:
            error.error_offset = -1  # type: ignore[attr-defined] # The query is not the user's.
            raise
        finally:
            self.connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 1)
        self.authorizer.forget()

    def _follow_schema(self) -> bool:
        """Load the schema if the last statement has changed it: by itself, by an FTS3 table that
        created another one, or by going back to a savepoint."""
        if self.authorizer.moves_savepoints:
            self.unlearn()
        changed = self.authorizer.changes_schema or (
            self.authorizer.moves_savepoints and self.stale
        )
        if changed:
            self.stale = True
            self.read_schema()
            if self.misplaced is not None:
                why = STANDS_UPON.format(*self.misplaced)
                raise Undo(Failed(Refusal.DETERMINISM, 0, why), ran=True)
        return changed

    def admit(self, access: Access) -> None:
        """Replace users and grants, and forget all cached texts."""
        self.access = access
        self.read_schema()
        self.become(self._user)

    def become(self, user: int) -> None:
        """Run the following statements with the rights of a user.

        `quick` is kept for each user, so that rights do not slow a command down.
        """
        self._user = user
        self.rights = self.access.rights(user)
        self.quick = self._quick_of.setdefault(user, {})

    def _check(self, uses: frozenset[Use]) -> None:
        """Refuse a statement before its first step if its user lacks a right."""
        if self.rights is None:
            return
        problem = self.rights.problem(uses, self._tables)
        if problem is not None:
            raise Undo(Failed(Refusal.ACCESS, 0, problem), ran=False)

    def flush(self) -> None:
        """Make virtual tables write the rows that they keep in memory, by opening a savepoint.

        Full-text tables keep words in memory until the transaction ends, and nodes end transactions
        at different commands. Flushed after each command, their shadow tables and
        last_insert_rowid() are the same on every node.
        """
        if self.gathering:
            self.gathering = False
            self.own("SAVEPOINT raftsql_flush")
            self.own("RELEASE raftsql_flush")

    def watch(self, *, on: bool) -> None:
        """Install or remove the hook that sees every written row number."""
        if on != self.watching:
            self.watching, self.wrote_too_high = on, False
            self.connection.set_update_hook(self._see_rowid if on else None)

    def _see_rowid(self, operation: int, schema: str, table: str, rowid: int) -> None:
        if rowid > ROWID_MAX and operation != apsw.SQLITE_DELETE:
            self.wrote_too_high = True

    def check_rowids(self) -> None:
        """Undo the statement if it wrote a row number that is too high."""
        if self.wrote_too_high:
            raise Undo(TOO_HIGH, ran=True)

    def _remember(self, sql: str, plan: CachedStatement) -> None:
        if len(self.plans) >= PLANS_MAX or self._characters > PLANS_CHARACTERS_MAX:
            self._forget_texts()
        self._characters += len(sql)
        self.plans[sql] = plan

    def promote(self, sql: str, parameters: Parameters, plan: CachedStatement) -> None:
        """Examine a text at its second use, and decide whether it may take the short branch."""
        plan.is_known = True
        if self.uses_counters:
            return  # EXPLAIN sets changes() to 0, and a CHECK may call it unseen.
        if plan.inserts and "CONFLICT" not in sql.upper() and plan.target is not None:
            plan.sets_rowid = self.own(HAS_ROW_NUMBERS_SQL, [plan.target]) == [(1,)]
        program = self.own("EXPLAIN " + sql, parameters, can_cache=False)
        unseen = needs_watching(program, tells_rowid=plan.sets_rowid)
        plan.is_quick = not (unseen or plan.leaps or self.uses_counters or self.careful)
        if plan.is_quick:
            self.quick[sql] = plan

    @property
    def careful(self) -> bool:
        """Whether a command may succeed and yet leave a foreign key open."""
        return self.defers or self.deferring

    def defer(self, *, deferring: bool) -> None:
        self.deferring = deferring
        self._forget_texts()

    def refresh(self) -> None:
        """Load a changed schema again after the commit, as a restarted node does.

        The order of SQLite's tables in memory depends on their history, and old statistics stay
        until then, which would show in ANALYZE and in query plans. Inside a transaction it would
        separate full-text tables from their rows in memory.
        """
        self.stale = False
        self.own("PRAGMA writable_schema = RESET")
        # Setting it expires all prepared statements, which point into the schema that is gone.
        self.connection.authorizer = self.authorizer.writing
        self.read_schema()

    def _inspect(self, cursor: apsw.Cursor, text: str, _: object) -> bool:
        """Judge a compiled statement; apsw calls this before its first step."""
        if self._plan is not None:
            return True  # What follows the statement is blank: it was looked at already.
        if not _is_blank(self._text, len(text)):
            raise Undo(ONE_STATEMENT, ran=False)
        self._plan = self._planned(cursor, text)
        self._check(self._plan.uses)
        if not self._plan.reads and self.authorizer.tells_cursor:
            raise Undo(TELLS_CURSOR, ran=False)
        if self._only_looks:
            return False
        if self._plan.writes_virtual:
            self.gathering = self.has_taught = True
        if self._plan.leaps:
            self.steps.hurry()
        self.stale = self.stale or self._plan.changes_schema
        self.authorizer.compiling = False
        self._prepare_counters(self._plan)
        if self.authorizer.moves_savepoints:
            self.flush()  # What a ROLLBACK TO unmakes could not be written to at the COMMIT.
        return True

    def _planned(self, cursor: apsw.Cursor, text: str) -> CachedStatement:
        if _is_blank(text):
            return CachedStatement()
        word, authorizer = leading_word(text), self.authorizer
        hide_addresses(cursor)
        columns = [Column(c[0], c[1]) for c in cursor.description_full]
        changes_rows = word in _ROWS_CHANGERS and not cursor.is_readonly
        return CachedStatement(
            columns=columns or None,
            changes_rows=changes_rows,
            inserts=changes_rows and word not in ("UPDATE", "DELETE"),
            reads=cursor.is_readonly or bool(cursor.is_explain),
            uses_counters=authorizer.uses_counters,
            changes_schema=authorizer.changes_schema,
            explains=bool(cursor.is_explain),
            leaps=authorizer.changes_schema
            or (word == "DELETE" and _WHERE.search(self._text) is None),
            writes_virtual=authorizer.writes_virtual,
            target=authorizer.target,
            plain=changes_rows
            and not (columns or authorizer.uses_counters or authorizer.changes_schema),
            uses=frozenset(authorizer.uses),
        )

    def _rows(self, cursor: apsw.Cursor, plan: CachedStatement) -> list[list[Value]]:
        rows: list[list[Value]] = []
        size = self.rows_bytes
        for row in cursor:
            size += 8 * len(row)
            for value in row:
                if isinstance(value, str | bytes):
                    size += len(value)
            if size > ROWS_BYTES_MAX:
                cursor.execute("")  # Lets the statement go, which would be in the way of others.
                raise Undo(TOO_MANY_READ if plan.reads else TOO_MANY_ROWS, ran=not plan.reads)
            rows.append(list(row))
        self.rows_bytes = size
        return rows

    def script(self, statements: list[Statement]) -> Done:
        """Run several statements; `changes` is their sum."""
        self.reset_counters(self.counters)
        changes, latest, last = NO_COUNT, NO_COUNT, 0
        total = self.total
        for statement in statements:
            self.rows_bytes = 0
            plan, done = self.run(statement.sql, statement.parameters)
            if self.growth.is_exceeded():  # The next one may remove it again.
                raise Undo(STEP_LIMIT_EXCEEDED, ran=True)
            if plan.changes_rows:
                latest = done.changes
                changes = max(changes, 0) + latest
            if plan.inserts:
                last = done.last_insert_rowid
        counted = self.counted_since(total, changes, latest) if changes >= 0 else None
        return Done(changes, last, counted=counted)

    def step(self, sql: str, parameters: Parameters) -> tuple[CachedStatement, Done]:
        """Run one statement of an interactive transaction."""
        self.rows_bytes, self.counted = 0, -1
        return self.run(sql, parameters)

    def changed_since(self, total: int) -> int:
        """Return the number of changed rows that replicas compare: with triggers, unless there are
        virtual tables."""
        connection = self.connection
        if self.virtual:
            return connection.changes() if self.counted < 0 else self.counted
        return connection.total_changes() - total

    def vacuum(self, sql: str, parameters: Parameters) -> None:
        """Run VACUUM, outside of any transaction."""
        self._check(frozenset({(SHAPES, "")}))
        self._text, self._plan = sql, None
        self.authorizer.forget()
        self._inspector.execute(sql, parameters, can_cache=False)

    def failure(self, error: Exception, sql: str) -> Failed:
        """Return the answer to an error, or raise MachineStopped for a fault of this node."""
        if self.steps.budget < 0:
            raise BudgetExceeded from error
        if isinstance(error, Undo):
            return error.answer
        sound = not self.pinned.vfs.write_failed
        is_full = self.growth.holds and sound and isinstance(error, apsw.FullError)
        if self.steps.exhausted or is_full:
            return STEP_LIMIT_EXCEEDED
        if self.wrote_too_high:
            return TOO_HIGH
        refusal, self.authorizer.refusal = self.authorizer.refusal, None
        return answer_to(error, sql, refusal=refusal, disk_is_sound=sound)

    def must_undo(self, error: Exception) -> bool:
        """Whether an error leaves rows behind that must be undone."""
        # A failed allocation is an answer only if it fails again, in a transaction of its own.
        if isinstance(error, apsw.NoMemError):
            return True
        return self.wrote_too_high or (isinstance(error, Undo) and error.ran)

    def may_leave_rows(self, error: Exception, sql: str) -> bool:
        """Whether SQLite may have kept rows of a statement that failed.

        It undoes the statement after a violated constraint. Inside a transaction it can't after
        errors that it does not foresee: a value too big, malformed JSON or an overflowing sum in
        the middle of a query, a type that a STRICT table refuses, triggers nested too deep.
        """
        if not isinstance(error, apsw.Error) or isinstance(error, BINDING_ERRORS):
            return False
        foreseen = isinstance(error, apsw.ConstraintError)
        if foreseen and getattr(error, "extendedresult", 0) != apsw.SQLITE_CONSTRAINT_DATATYPE:
            return False
        plan = self.plans.get(sql) or (self._plan if self._text == sql else None)
        return plan is not None and not plan.reads

    def unresolved(self) -> Failed | None:
        """Return the error that COMMIT would have now because of deferred foreign keys.

        A new parent of older orphans takes SQLite's count of open keys below zero. COMMIT would
        fail then too, or a later command could leave a key open unseen. So the count is reset when
        no key is open, by turning the deferral off.
        """
        pending, _ = self.connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)
        if pending:
            return FOREIGN_KEY_FAILED
        if self.careful or self.stale:
            self.own("PRAGMA defer_foreign_keys = OFF")
            if self.deferring:
                self.own("PRAGMA defer_foreign_keys = ON")
        return None


COMMAND_ERRORS: Final = (*SQL_ERRORS, Undo)


def run_many_in_transaction(statements: Statements, body: Many) -> Done:
    """Run a transaction's statement for many rows of parameters; the counters continue.

    If a row fails, `statements.row` is its number, and the rows before it stay.
    """
    statements.counted = statements.rows_bytes = 0
    if not body.rows:
        return Done(0, statements.connection.last_insert_rowid())
    rows = iter(body.rows)
    try:
        _, done = _run_rows(statements, body, rows, keeps_rows=False)
        return Done(done.changes, statements.connection.last_insert_rowid())
    except COMMAND_ERRORS:
        statements.row = len(body.rows) - length_hint(rows) - 1
        raise


def _run_rows(
    statements: Statements, body: Many, rows: Iterator[Any], *, keeps_rows: bool
) -> tuple[CachedStatement, Done]:
    plan, first = statements.run(body.sql, next(rows))
    if not plan.plain or body.sql not in statements.plans:
        return plan, _slowly(statements, body.sql, rows, first, keeps_rows=keeps_rows)
    statements.counted = first.changes
    if not plan.is_known and length_hint(rows):
        # `promote` sets changes() to 0, and other nodes may have examined the text earlier. So it
        # happens right before a row, which sets changes() again.
        _, second = statements.run(body.sql, next(rows))
        first = Done(first.changes + second.changes, second.last_insert_rowid)
        statements.counted = first.changes
    if not length_hint(rows):
        return plan, first
    # In a transaction, virtual tables make `changed_since` need the count of each row.
    if body.sql in statements.quick and (keeps_rows or not statements.virtual):
        changed = first.changes + _quickly(statements, body.sql, rows, plan)
    else:
        changed = _watched(statements, body.sql, rows)
    return plan, Done(changed, statements.connection.last_insert_rowid())


def _quickly(statements: Statements, sql: str, rows: Iterator[Any], plan: CachedStatement) -> int:
    """Run rows without triggers and foreign keys: the total is the sum of their changes."""
    connection = statements.connection
    before = connection.total_changes()
    statements.watch(on=False)
    looked_at = _looked_at(statements, rows) if plan.inserts else rows
    statements.cursor.executemany(sql, looked_at)
    if plan.inserts and connection.last_insert_rowid() > ROWID_MAX:
        raise Undo(TOO_HIGH, ran=True)
    return connection.total_changes() - before


def _looked_at(statements: Statements, rows: Iterator[Any]) -> Iterator[Any]:
    last_insert_rowid = statements.connection.last_insert_rowid
    for row in rows:
        if last_insert_rowid() > ROWID_MAX:
            raise Undo(TOO_HIGH, ran=True)
        yield row


def _watched(statements: Statements, sql: str, rows: Iterator[Any]) -> int:
    """Run rows and read changes() after each, since triggers may change the total."""
    changes = statements.connection.changes

    def counted() -> Iterator[Any]:
        for row in rows:
            yield row
            statements.counted += changes()

    statements.cursor.executemany(sql, counted())
    statements.check_rowids()
    return statements.counted


def _slowly(
    statements: Statements, sql: str, rows: Iterator[Any], first: Done, *, keeps_rows: bool
) -> Done:
    """Run rows one by one, for statements with RETURNING or that read counters."""
    changes, last, found = first.changes, first.last_insert_rowid, first.rows
    for parameters in rows:
        statements.counted = max(changes, 0)
        if not keeps_rows:
            statements.rows_bytes = 0
        plan, done = statements.run(sql, parameters)
        if plan.changes_rows:
            changes = max(changes, 0) + done.changes
        if plan.inserts:
            last = done.last_insert_rowid
        if keeps_rows and found is not None and done.rows:
            found.extend(done.rows)
    statements.counted = max(changes, 0)
    return Done(changes, last, first.columns, found)
