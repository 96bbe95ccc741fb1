"""A fake Raft log, a state machine harness, and helpers that inspect database files."""

import shutil
import tempfile
import weakref
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

import apsw

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.files.vacuum import index_in, vacuum
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.statements.compiler import NULL_BINDINGS
from raftsql.engine.statements.interrupt import Check
from raftsql.engine.statements.runner import COMMAND_ERRORS
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.engine.writes.inline import InlinePath, slow_path_reason
from raftsql.engine.writes.uncommitted import ExecutedCommand
from raftsql.engine.writes.writer import Writer
from raftsql.raft.messages import Entry, EntryKind
from raftsql.replica.requests import CommandReply, Write
from raftsql.sql import commands
from raftsql.sql.classify import leading_word
from raftsql.sql.commands import CommandKind, ExecuteMany
from raftsql.sql.cost import SlowPathReason
from raftsql_common.exact_rows import exact_rows
from raftsql_common.stored_types import (
    Done,
    ErrorCode,
    Failed,
    Many,
    Parameters,
    Settings,
    Statement,
    Work,
    decode_result,
)
from raftsql_common.tokens import quoted

CLOCK_MS = 1_700_000_000_000

TIMED_OUT = Failed(ErrorCode.SQL, apsw.SQLITE_INTERRUPT, "statement timeout")


def timeout_after(checks: int = 20_000) -> Check:
    """Return a timeout that expires after `checks` calls of the progress handler, regardless of
    time.
    """
    calls = count(1)
    return lambda: TIMED_OUT if next(calls) > checks else None


def request(body: object = None, **fields: Any) -> Write:
    """Return a client's write request with the given body, or a COMMIT request if there is
    no body.
    """
    work = Work.EXECUTE
    if isinstance(body, Many | list):
        work = Work.MANY if isinstance(body, Many) else Work.SCRIPT
    fields.setdefault("work", work)
    if isinstance(body, Statement) and fields["work"] is Work.EXECUTE:
        fields.setdefault("statement", body)
    return Write(CommandKind.WRITE, commands.encode(body), CommandReply(), **fields)


def inline_path(machine: StateMachine, settings: int = Settings.FOREIGN_KEYS) -> InlinePath:
    """Start an inline job with unlimited time and disk space. Raises NeedsWriterThread."""
    return InlinePath(machine.uncommitted, settings, lambda: 0, lambda _: None)


def execute_inline(
    machine: StateMachine, write: Write, *, clock_ms: int = CLOCK_MS, seed: int = 1
) -> ExecutedCommand | None:
    """Execute an autocommit write on the inline path. Return None if it needs the writer thread."""
    with suppress(NeedsWriterThread), machine.guard:
        inline = inline_path(machine, write.settings)
        inline.open()
        return inline.execute(write, clock_ms, seed)
    return None


def is_inline(machine: StateMachine, sql: str) -> bool:
    """Return whether the leader has a plan that lets a statement take the inline path."""
    return not slow_path_reason(machine.uncommitted, Statement(sql))


def make_plan(writer: Writer, sql: str) -> None:
    """Let the leader make its plan for a statement, as if an administrator had run it twice."""
    if leading_word(sql) not in _PLANNED_WORDS:
        return
    compiler, access = writer.statements.compiler, writer.access
    user = next((number for number in access.numbers if not access.permissions(number)), 0)
    with suppress(*COMMAND_ERRORS):
        plan = compiler.describe(sql, user)
        if plan.slow_path_reason is SlowPathReason.NEW and not plan.effects.changes_schema:
            compiler.remember(sql, plan)
            compiler.examine(sql, NULL_BINDINGS, plan, user)


_PLANNED_WORDS = "SELECT", "INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"


def logged_write(sql: str, *, after: Sequence[str] = (), clock_ms: int, **header: Any) -> bytes:
    """Return the log payload of a leader that executed `sql` after the statements in `after`."""
    log = Log()
    for earlier in after:
        log.sql(earlier)
    body = log.sql(sql, clock_ms=clock_ms).payload[commands.HEADER.size :]
    return commands.encode_command(CommandKind.WRITE, body, clock_ms=clock_ms, seed=0, **header)


class Log:
    """A fake Raft log that gives each entry an index, a clock and a seed, as a leader would.

    A write must be executed before it can be logged. The write runs on the state machine that the
    caller passes, or by default on the log's private database.
    """

    tries_inline_path = False
    """Whether writes try the inline path first, as on a node. See the `write_path` fixture."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self.clock_ms = CLOCK_MS
        self.inline_writes = 0

    @cached_property
    def _leader(self) -> StateMachine:
        directory = tempfile.mkdtemp(prefix="raftsql-leader-")
        machine = StateMachine.open(Path(directory, "leader.db"))
        weakref.finalize(self, shutil.rmtree, directory)
        weakref.finalize(self, machine.close)
        return machine

    def _updated_leader(self) -> StateMachine:
        leader = self._leader
        while rest := self.entries[leader.applied.index :]:
            if not leader.apply(rest):
                leader.skip(rest[0])
        return leader

    def _pinned(self, header: dict[str, Any]) -> dict[str, int]:
        self.clock_ms += 7
        seed = header.pop("seed", pow(3, len(self.entries) + 1, 2**64))
        return {"clock_ms": header.pop("clock_ms", self.clock_ms), "seed": seed}

    def append(self, kind: CommandKind, body: object, **header: Any) -> Entry:
        """Append a command without executing it first."""
        pinned = self._pinned(header)
        payload = commands.encode_command(kind, commands.encode(body), **pinned, **header)
        return self.entry(EntryKind.COMMAND, payload)

    def write(
        self, body: object, *, on: StateMachine | None = None, checks: int = 20_000, **header: Any
    ) -> Entry:
        """Execute a write and append its command.

        The write times out after `checks` calls of the progress handler.
        """
        is_vacuum = isinstance(body, Statement) and leading_word(body.sql) == "VACUUM"
        if is_vacuum and "INTO" not in body.sql:
            return self.append(CommandKind.VACUUM, body, **header)
        pinned, machine = self._pinned(header), on or self._updated_leader()
        write = request(body, **header)
        command = execute_inline(machine, write, **pinned) if self.tries_inline_path else None
        self.inline_writes += command is not None
        command = command or machine.uncommitted.execute(
            write, check=timeout_after(checks), **pinned
        )
        assert command is not None
        return self.entry(EntryKind.COMMAND, command.payload)

    def begin(self) -> OrdinaryTransaction:
        """Begin a transaction on the log's private database."""
        return self._updated_leader().begin_transaction(Settings.FOREIGN_KEYS)

    def commit(self, transaction: OrdinaryTransaction, **header: Any) -> Entry:
        """Append the command of a transaction."""
        clock_ms = self._pinned(header)["clock_ms"]
        write = request(settings=transaction.settings, **header)
        command = transaction.commit(write, clock_ms=clock_ms)
        assert isinstance(command, ExecutedCommand), command
        return self.entry(EntryKind.COMMAND, command.payload)

    def sql(self, sql: str, parameters: Parameters = None, **header: Any) -> Entry:
        return self.write(Statement(sql, parameters), **header)

    def script(self, *texts: str, **header: Any) -> Entry:
        return self.write([Statement(sql) for sql in texts], **header)

    def many(self, sql: str, rows: Sequence[Any], **header: Any) -> Entry:
        return self.write(Many(sql, list(rows)), **header)

    def open_session(self, nonce: bytes, keep_ms: int = 60_000, **header: Any) -> Entry:
        return self.append(
            CommandKind.OPEN_SESSION, commands.OpenSessionBody(nonce, keep_ms), **header
        )

    def entry(self, kind: EntryKind, payload: bytes = b"") -> Entry:
        entry = Entry(1, len(self.entries) + 1, kind, payload)
        self.entries.append(entry)
        return entry


class Harness:
    """A state machine and its log.

    With `sql`, `script` and `many`, the state machine acts as the leader. With `apply` and `batch`,
    it acts as a follower. All five methods return decoded results.
    """

    def __init__(self, path: Path, **settings: Any) -> None:
        self.path = path
        self.log = Log()
        self.machine = StateMachine.open(path, **settings)

    def apply(self, entry: Entry) -> Any:
        """Apply an entry. After a VACUUM's entry, this node takes its turn at once."""
        (packed,) = self.machine.apply([entry])
        if packed and entry.payload[1] == CommandKind.VACUUM and index_in(packed):
            return vacuum(self.machine) or Done(-1, 0)
        return None if packed is None else decode_result(packed)

    def write(self, body: object, **header: Any) -> Any:
        return self.apply(self.log.write(body, on=self.machine, **header))

    def sql(self, sql: str, parameters: Parameters = None, **header: Any) -> Any:
        return self.write(Statement(sql, parameters), **header)

    def script(self, *texts: str, **header: Any) -> Any:
        return self.write([Statement(sql) for sql in texts], **header)

    def many(self, sql: str, rows: Sequence[Any], **header: Any) -> Any:
        return self.write(Many(sql, list(rows)), **header)

    def commit(self, transaction: OrdinaryTransaction, **header: Any) -> Any:
        return self.apply(self.log.commit(transaction, **header))

    def batch(self, *entries: Entry) -> list[Any]:
        """Apply entries that are already in the log, as one batch."""
        return [
            None if packed is None else decode_result(packed)
            for packed in self.machine.apply(entries)
        ]

    def rows(self, sql: str) -> list[Any]:
        """Run a query on a separate connection."""
        return rows(self.path, sql)

    def reopen(self) -> None:
        self.machine.close()
        self.machine = StateMachine.open(self.path)


def execute(
    transaction: OrdinaryTransaction, statement: str | Statement | ExecuteMany, **options: Any
) -> Any:
    """Execute a statement in a transaction.

    The statement times out after `checks` calls of the progress handler.
    """
    if isinstance(statement, str):
        statement = Statement(statement)
    check = timeout_after(options.pop("checks", 20_000))
    tries_inline_path = options.pop("tries_inline_path", Log.tries_inline_path)
    options = {"clock_ms": CLOCK_MS, "seed": 1, "check": check, **options}
    if tries_inline_path and isinstance(statement, Statement):
        uncommitted, settings = transaction._uncommitted, transaction._current_settings
        with suppress(NeedsWriterThread):
            inline = InlinePath(uncommitted, settings, lambda: 0, lambda _: None)
            return transaction.execute_inline(
                inline, statement, options["clock_ms"], options["seed"]
            )
    return transaction.execute(statement, **options)


def rows(path: Path, sql: str) -> list[Any]:
    connection = open_connection(path, ConnectionKind.SERVICE)
    try:
        return connection.execute(sql).fetchall()
    finally:
        connection.close()


def dump(path: Path) -> dict[str, list[Any]]:
    """Return the schema and all rows, with their types and rowids, in key order."""
    connection = open_connection(path, ConnectionKind.SERVICE)
    try:
        return _dump(connection)
    finally:
        connection.close()


SEGMENT_SUFFIXES = ("_data", "_idx")
"""Suffixes of the full-text shadow tables whose layout depends on transaction boundaries."""


_VISIBLE_COLUMNS = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden != 1"


def _dump(connection: apsw.Connection) -> dict[str, list[Any]]:
    schema = connection.execute(
        "SELECT type, name, tbl_name, sql FROM sqlite_schema"
        " WHERE name NOT LIKE 'sqlite\\_raftsql\\_%' ESCAPE '\\' ORDER BY type, name"
    ).fetchall()
    contents: dict[str, list[Any]] = {"schema": schema}
    virtual = [str(r[1]) for r in schema if "VIRTUAL TABLE" in str(r[3]).upper()]
    for kind, name, _, sql in schema:
        is_segment = any(
            f"{owner}{suffix}" == name for owner in virtual for suffix in SEGMENT_SUFFIXES
        )
        if kind != "table" or is_segment:
            continue
        keyed = "WITHOUT ROWID" in str(sql).upper() or "vocab" in str(sql)
        info = connection.execute(_VISIBLE_COLUMNS, [name])
        columns = ["rowid"] * (not keyed) + [quoted(str(column)) for (column,) in info]
        table_rows = exact_rows(connection.execute, quoted(str(name)), columns)
        contents[str(name)] = [[(type(v).__name__, repr(v)) for v in row] for row in table_rows]
    return contents


def store_position(connection: apsw.Connection, index: int, term: int, clock_ms: int) -> None:
    """Store the applied log position, as the state machine does after each batch."""
    connection.execute("DELETE FROM sqlite_raftsql_position WHERE answers = x''")
    connection.execute(system_tables.INSERT_BATCH, (index, term, clock_ms, b""))
