"""Plain SQLite, which decides what a statement should return and store.

A state of the database is an *image*: the bytes of a database in memory. Each write or transaction
runs on a new connection to an image, and produces the next image. No cache or other state of a
connection can therefore carry over, and a write that a leader change has lost is easy to undo.

The connections have raftsql's limits and added functions. They also use the same clock and random
seed as the leader, so the results of random() and CURRENT_TIMESTAMP are compared too.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final

import apsw

from raftsql.engine.errors import is_from_callback
from raftsql.engine.functions.registry import FunctionHost, integer_of
from raftsql.engine.functions.seeded_random import SeededRandom
from raftsql.engine.sqlite.connection import ClockVFS, ConnectionKind, open_connection
from raftsql.sql.classify import leading_word
from raftsql.sql.request_checks import statement_info
from raftsql_common.sqlite_config import DB_CONFIG, LIMITS, PRAGMAS
from raftsql_common.stored_types import PRAGMA_SETTINGS, Settings
from raftsql_common.tokens import split
from tests.fuzz.steps import MAX_CHECKS, Execute, ExecuteMany, Request, Script
from tests.support.engine import SEGMENT_SUFFIXES

_FILE_FORMAT: Final = slice(18, 20)
"""The bytes of SQLite's file header that select WAL mode, which a database in memory can't use."""

_SHADOW_SUFFIXES: Final = ("_content", "_docsize", "_rowid")
"""The suffixes of the shadow tables that have a row for each row of their virtual table."""
_LOCAL_NAMES: Final = frozenset({"rootpage", "table_list", "pragma_table_list"})
"""The columns, PRAGMAs and tables that describe a connection or a file, and not the data."""
_KEY_PRAGMAS: Final = ("index_list", "table_info", "table_xinfo")


@dataclass
class Outcome:
    """The result of a request. `code` is SQLite's extended result code, or 0 for success."""

    code: int = 0
    message: str = ""
    changes: int = 0
    last_insert_rowid: int = 0
    columns: list[str] = field(default_factory=list)
    rows: list[list[Any]] = field(default_factory=list)
    is_local: bool = False
    """Whether the rows may differ between connections that see the same data."""
    failed_in_callback: bool = False


def image_of(path: Path) -> bytes:
    """Return the image of a database file."""
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        image = bytearray(connection.serialize("main"))
    image[_FILE_FORMAT] = b"\1\1"
    return bytes(image)


class Environment(FunctionHost, ClockVFS):
    """The clock and the random numbers of the reference connections."""

    def __init__(self) -> None:
        FunctionHost.__init__(self)
        ClockVFS.__init__(self, "")
        self._numbers = SeededRandom(0)
        self._seeds = count()
        self.was_used = False
        """Whether a statement has read the clock or a random number since `set`."""

    def set(self, clock_ms: int, seed: int) -> None:
        self.clock_ms, self._seeds, self.was_used = clock_ms, count(seed), False

    def start_statement(self) -> None:
        """Restart the random numbers. Each statement of a script gets the next seed."""
        self._numbers = SeededRandom(next(self._seeds))

    def draw(self) -> SeededRandom:
        self.was_used = True
        return self._numbers

    def now_ms(self) -> int:
        return self.clock_ms

    def xCurrentTimeInt64(self) -> int:
        self.was_used = True
        return super().xCurrentTimeInt64()

    def install(self, connection: apsw.Connection) -> None:
        super().install(connection)
        add, flags = connection.create_scalar_function, apsw.SQLITE_INNOCUOUS
        add("random", lambda: self.draw().random(), 0, flags=flags)
        add("randomblob", lambda size: self.draw().blob(integer_of(size)), 1, flags=flags)


class Reference:
    """An ordinary APSW connection to a private copy of an image."""

    def __init__(self, image: bytes, environment: Environment, settings: Settings) -> None:
        self.connection = connection = apsw.Connection(
            ":memory:", vfs=environment.vfs_name, statementcachesize=0
        )
        self._environment = environment
        connection.deserialize("main", image)
        for limit, maximum in LIMITS.items():
            connection.limit(limit, maximum)
        for option, setting in DB_CONFIG.items():
            connection.config(option, setting)
        connection.pragma("analysis_limit", PRAGMAS["analysis_limit"])
        environment.install(connection)
        self._is_local = self._writes_shadow_table = False
        self._described: list[str] = []
        """The tables whose keys the request has asked for."""
        self.has_undefined_counters = False
        """Whether the counter functions may legitimately differ from raftsql's. Full-text tables
        change them when they flush their buffers, which may be at any time."""
        self.is_undefined = False
        """Whether a statement has read an undefined counter. The data is then meaningless."""
        connection.authorizer = self._authorize
        for counter in (connection.changes, connection.total_changes, connection.last_insert_rowid):
            read = partial(self._read_counter, counter)
            connection.create_scalar_function(
                counter.__name__, read, 0, flags=apsw.SQLITE_INNOCUOUS
            )
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()  # Loads the schema.
        connection.pragma("recursive_triggers", False)
        self._settings = Settings.FOREIGN_KEYS
        self.use_settings(settings)

    def _authorize(self, action: int, first: str | None, second: str | None, *_: object) -> int:
        if not _LOCAL_NAMES.isdisjoint((first, second)):
            self._is_local = True
        if action == apsw.SQLITE_PRAGMA and first in _KEY_PRAGMAS and second:
            self._described.append(second)
        if action == apsw.SQLITE_DROP_TABLE:  # SQLite counts the rows of its implicit DELETE.
            self.has_undefined_counters = True
        if second == "fts5_locale":  # Its result starts with random bytes.
            self._environment.was_used = True
        if action == apsw.SQLITE_INSERT and str(first).endswith(_SHADOW_SUFFIXES):
            self._writes_shadow_table = True
        if str(first).endswith(SEGMENT_SUFFIXES):
            self.has_undefined_counters |= action == apsw.SQLITE_INSERT
            if action == apsw.SQLITE_ANALYZE:  # raftsql keeps no statistics of segments.
                return apsw.SQLITE_IGNORE
        return apsw.SQLITE_OK

    def _read_counter(self, counter: Callable[[], int]) -> int:
        # The internal statements of a virtual table change the counters in the middle of a write.
        self.is_undefined |= self.has_undefined_counters or self._writes_shadow_table
        return counter()

    def use_settings(self, settings: Settings) -> None:
        for setting in (settings ^ self._settings) & PRAGMA_SETTINGS:
            self.connection.execute(f"PRAGMA {setting.name} = {int(setting in settings)}")
        self._settings = settings

    def close(self) -> None:
        self.connection.close(force=True)

    @property
    def image(self) -> bytes:
        assert not self.connection.in_transaction, "only committed data is in the image"
        return self.connection.serialize("main")

    def write(self, request: Request) -> Outcome:
        """Run a request outside a transaction. As in raftsql, every request is atomic."""
        if isinstance(request, Execute):
            if Settings.DEFER_FOREIGN_KEYS in self._settings:
                self._connect_virtual_tables(request)
                self.connection.pragma("defer_foreign_keys", True)
            return self.run(request)
        self.connection.execute("BEGIN")
        outcome = self.run(request)
        if not outcome.code and (commit := self.run(Execute("COMMIT"))).code:
            outcome = commit
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")
        return outcome

    def _connect_virtual_tables(self, request: Execute) -> None:
        """Compile a statement without running it.

        The first use of a virtual table runs internal queries. Outside a transaction, they turn
        defer_foreign_keys off, as every commit does.
        """
        cursor = self.connection.cursor()
        cursor.exec_trace = lambda *_: False
        with suppress(apsw.Error, TypeError, UnicodeError):
            cursor.execute(request.sql, request.parameters)
        cursor.close(True)

    def run(self, request: Request) -> Outcome:
        """Run the statements of a request, up to the first error."""
        if self.connection.in_transaction:
            # After a failed ALTER TABLE, SQLite keeps the altered schema until it runs a query.
            self.connection.execute("SELECT 1 FROM sqlite_schema LIMIT 0").fetchall()
        outcome, self._is_local, self._described = Outcome(), False, []
        self.connection.set_progress_handler(_interrupt_after(10 * MAX_CHECKS), 1_000)
        try:
            match request:
                case Execute(sql, parameters):
                    self._environment.start_statement()
                    self._execute(sql, parameters, outcome)
                case ExecuteMany(sql, rows):
                    self._environment.start_statement()
                    for parameters in rows:
                        self._execute(sql, parameters, outcome)
                case Script(statements):
                    self.connection.exec_trace = self._start_script_statement
                    for text in _split_at_drops("\n".join(statements)):
                        self._execute(text, None, outcome)
        except (apsw.BindingsError, TypeError) as error:
            return Outcome(apsw.SQLITE_MISUSE, str(error))
        except (apsw.Error, UnicodeDecodeError) as error:
            code = getattr(error, "extendedresult", apsw.SQLITE_ERROR)
            return Outcome(code, str(error), failed_in_callback=is_from_callback(error))
        finally:
            self.connection.exec_trace = None
            self.connection.set_progress_handler(None)
        outcome.is_local = self._is_local or any(map(self._is_vocabulary, self._described))
        return outcome

    def _is_vocabulary(self, name: str) -> bool:
        """SQLite describes the key of an fts5vocab table correctly only after its first use."""
        query = "SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE AND sql LIKE '%vocab%'"
        return bool(self.connection.execute(query, (name,)).fetchall())

    def run_and_undo(self, request: Request) -> Outcome:
        """Run a request in the open transaction, and discard its changes."""
        self.connection.execute("SAVEPOINT reference")
        outcome = self.run(request)
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK TO reference; RELEASE reference")
        return outcome

    def _start_script_statement(self, cursor: apsw.Cursor, *_: object) -> bool:
        if cursor.has_vdbe:
            self._environment.start_statement()
        return True

    def _execute(self, sql: str, parameters: Sequence[Any] | None, outcome: Outcome) -> None:
        for part in reversed(list(split(sql))):
            # Unlike SQLite, raftsql doesn't copy an open comment into a table's definition.
            if leading_word(part.text) == "ALTER" and (safe := statement_info(part.text).trimmed):
                sql = sql[: part.start] + safe + sql[part.end :]
        if parameters and ";" in sql[(end := next(split(sql)).end) :]:
            sql = sql[:end]  # If a comment follows, APSW counts the parameters only after running.
        # Unlike in SQLite, DROP TABLE fires triggers only if the client has turned foreign keys on.
        may_fire = leading_word(sql) != "DROP" or Settings.EXPLICIT_FOREIGN_KEYS in self._settings
        self.connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, int(may_fire))
        cursor = self.connection.cursor()
        try:
            for row in cursor.execute(sql, parameters):
                outcome.columns = [name for name, _ in cursor.get_description()]
                outcome.rows.append(list(row))
        finally:
            cursor.close(force=True)
        outcome.changes += self.connection.changes()
        outcome.last_insert_rowid = self.connection.last_insert_rowid()


def _split_at_drops(script: str) -> Iterator[str]:
    """Yield each DROP statement of a script, and the text between them, which SQLite splits."""
    start = 0
    for part in split(script):
        if leading_word(part.text) == "DROP":
            yield from (script[start : part.start], script[part.start : part.end])
            start = part.end
    yield script[start:]


def _interrupt_after(checks: int) -> Callable[[], bool]:
    calls = count(1)
    return lambda: next(calls) > checks
