"""Runs one query on an in-memory copy of the data that it reads. This module needs APSW.

The copy has the original definitions of the tables, views and indexes, so that affinities,
collations and query plans are the same. SQLite itself tells which of them the query needs:

1. Compile the query, and create each table or view that is reported as missing.
2. Collect the columns that the authorizer reports, and those that an index needs.
3. Fetch these columns of all rows. A single compound SELECT reads all tables from one snapshot,
   together with their definitions, which must not have changed.
4. Run the query.

This module does no network I/O. `functions.executor` fetches the rows.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple

import apsw

from raftsql_common.stored_types import Column
from raftsql_common.tokens import ascii_upper, literal, quoted, tokenize, words
from raftsql_driver import errors
from raftsql_driver.constants import BUILT_IN_FUNCTIONS
from raftsql_driver.functions import adapters
from raftsql_driver.functions.callbacks import ClientFeatures, Need, SchemaRow
from raftsql_driver.in_process import queries

MAX_COPY_BYTES: Final = 64 << 20
"""Maximum size of the copy, including its indexes, and also of the query's result."""

PAGE_BYTES: Final = 4096

PROGRESS_STEPS: Final = 1_000
"""The number of SQLite VM steps between two checks for a timeout or an interrupt."""

_SCHEMA_TAG: Final = -1
"""The first value of a fetched definition. The rows of a table have the table's number instead."""

_ROWID_NAMES: Final = ("ROWID", "_ROWID_", "OID")

_IMPLICIT_JOINS: Final = words("natural using")
"""The keywords of the joins whose columns the authorizer doesn't report."""

_INTERNAL_PREFIXES: Final = ("SQLITE_", "PRAGMA_")

FAILURES: Final = (apsw.Error, UnicodeDecodeError)
"""The exceptions that `QueryCopy.explain` translates."""


class _TableColumn(NamedTuple):
    """A row of `pragma_table_xinfo`."""

    name: str
    type: str
    is_required: bool
    is_key: bool
    is_generated: bool

    @property
    def filler(self) -> str:
        """A literal that the column accepts, for a column that isn't copied."""
        if not self.is_required:
            return "NULL"
        return "x''" if self.type.upper() == "BLOB" else "0"


class _Transfer(NamedTuple):
    """How the rows of one table are fetched and stored."""

    table: str
    columns: list[str]
    insert: str


class CopyQuery(NamedTuple):
    """A query, and the state of its connection that can affect its result."""

    sql: str
    parameters: Any
    need: Need
    """The reason why no node can run the query."""
    features: ClientFeatures
    counters: dict[str, int]
    """The results of `changes()` and the similar functions, by name."""
    is_like_case_sensitive: bool


class QueryCopy:
    """The in-memory database for one query. Its methods may raise `FAILURES`."""

    def __init__(self, query: CopyQuery, schema: list[SchemaRow], must_stop: Callable[[], bool]):
        self._query = query
        self._schema = schema
        self._created: list[SchemaRow] = []
        self._columns: list[Column] = []
        self._transfers: list[_Transfer] = []
        self._fetched_schema: dict[str, str] = {}
        self._is_closed = False
        self._running = threading.Lock()
        """Held by `run`, whose thread may outlive a canceled task."""
        self._database = self._connect()
        self._database.set_progress_handler(lambda: self._is_closed or must_stop(), PROGRESS_STEPS)

    def _connect(self) -> apsw.Connection:
        database = apsw.Connection(":memory:")
        queries.configure(database)
        database.pragma("page_size", PAGE_BYTES)
        database.pragma("max_page_count", MAX_COPY_BYTES // PAGE_BYTES)
        database.pragma("foreign_keys", False)
        database.pragma("ignore_check_constraints", True)
        if self._query.is_like_case_sensitive:
            database.execute("PRAGMA case_sensitive_like = ON")
        for name, value in self._query.counters.items():
            database.create_scalar_function(name, partial(int, value), 0)
        features = self._query.features
        for key, callback in features.callbacks.items():
            # As on a node, Django and SQLAlchemy don't replace SQLite's own functions.
            if (
                key in features.added
                or key in features.overrides
                or key.name not in _sqlite_functions()
            ):
                adapters.register(database, key, callback)
        return database

    def close(self) -> None:
        """Release the memory. If `run` is in progress, stop it, and let it release the memory."""
        self._is_closed = True
        if self._running.acquire(blocking=False):
            self._database.close()
            self._running.release()

    # Steps 1 and 2.

    def prepare(self) -> str:
        """Create the tables. Return the query that fetches their rows, or "" if there are none."""
        reads = self._compile()
        texts = [self._query.sql, *(each.sql for each in self._created if each.type == "view")]
        has_implicit_join = any(
            token.key in _IMPLICIT_JOINS for sql in texts for token in tokenize(sql)
        )
        for table in self._tables():
            self._transfers.append(self._plan(table, None if has_implicit_join else reads[table]))
        if not self._created:
            return ""
        names = ", ".join(literal(each.name) for each in self._created)
        definitions = f"sqlite_schema WHERE type != 'trigger' AND name IN ({names})"
        selects = [(_SCHEMA_TAG, ["name", "sql"], definitions)]
        for number, (table, columns, _) in enumerate(self._transfers):
            selects.append((number, [f"t.{name}" for name in columns], f"{quoted(table)} AS t"))
        width = max(len(columns) for _, columns, _ in selects)
        return " UNION ALL ".join(
            f"SELECT {tag}, {', '.join(columns + ['NULL'] * (width - len(columns)))} FROM {source}"
            for tag, columns, source in selects
        )

    def _tables(self) -> list[str]:
        return [each.name for each in self._created if each.type == "table"]

    def _compile(self) -> dict[str, set[str]]:
        """Create what the query needs, and return the columns that it reads from each table."""
        relations = {ascii_upper(each.name): each for each in self._schema if each.type != "index"}
        while True:
            try:
                return self._columns_read()
            except apsw.SQLError as error:
                name = ascii_upper(str(error).removeprefix("no such table: "))
                missing = relations.pop(name.removeprefix("MAIN."), None)
                if missing is None:
                    raise
            self._create(missing)

    def _columns_read(self) -> dict[str, set[str]]:
        reads: dict[str, set[str]] = defaultdict(set)
        calls: set[str] = set()

        def record(action: int, table: str | None, name: str | None, *_: object) -> int:
            if action == apsw.SQLITE_READ:
                reads[table or ""].add(name or "")
            elif action == apsw.SQLITE_FUNCTION:
                calls.add(ascii_upper(name or ""))
            return apsw.SQLITE_OK

        self._database.authorizer = record
        try:
            self._columns = queries.describe(
                self._database, self._query.sql, self._query.parameters
            )
        finally:
            self._database.authorizer = None
        calls -= {key.name for key in self._query.features.added}
        if forbidden := calls & queries.FORBIDDEN_FUNCTIONS:
            raise errors.NotSupportedError(f"{min(forbidden).lower()}() is not allowed")
        for table in sorted(reads, reverse=True):
            self._reject_internal(table)
        return reads

    def _reject_internal(self, table: str) -> None:
        """Reject a table that would describe the copy instead of the cluster's database."""
        name = ascii_upper(table)
        is_own = any(each.name == table for each in self._created)
        if not is_own and (name.startswith(_INTERNAL_PREFIXES) or name in queries.NODE_TABLES):
            raise self._unsupported(f"read SQLite's internal table {table}")

    def _create(self, relation: SchemaRow) -> None:
        """Create a view, or a table with its indexes."""
        if relation.sql.startswith("CREATE VIRTUAL"):
            raise self._unsupported(f"read the virtual table {relation.name}")
        try:
            self._database.execute(relation.sql)
        except apsw.SQLError as error:
            raise self._unsupported(f"read the {relation.type} {relation.name} ({error})") from None
        self._created.append(relation)
        for index in self._schema:
            if index.type == "index" and index.table == relation.name:
                # Only the plan changes if the index calls a function that only the nodes have.
                with suppress(apsw.SQLError):
                    self._database.execute(index.sql)
                    self._created.append(index)

    def _plan(self, table: str, reads: set[str] | None) -> _Transfer:
        """Choose the columns to copy. `reads` is None if the query may read any column."""
        columns = self._columns_of(table)
        indexed = self._database.execute(
            """SELECT key.name, list.partial FROM pragma_index_list(?) AS list,
            pragma_index_info(list.name) AS key""",
            (table,),
        ).fetchall()
        has_expressions = any(name is None or is_partial for name, is_partial in indexed)
        stored = [column for column in columns if not column.is_generated]
        copied = stored
        if reads is not None and not has_expressions and stored == columns:
            needed = reads | {name for name, _ in indexed}
            copied = [column for column in stored if column.is_key or column.name in needed]
        names = _rowid_name(self._database, table, [column.name for column in columns])
        names += [quoted(column.name) for column in copied]
        values = dict.fromkeys(names or [quoted(stored[0].name)], "?")
        fetched = list(values)
        for column in stored:
            values.setdefault(quoted(column.name), column.filler)
        insert = f"INSERT INTO {quoted(table)}({', '.join(values)})"
        return _Transfer(table, fetched, f"{insert} VALUES ({', '.join(values.values())})")

    def _columns_of(self, table: str) -> list[_TableColumn]:
        sql = 'SELECT name, type, "notnull", pk, hidden FROM pragma_table_xinfo(?)'
        return list(map(_TableColumn._make, self._database.execute(sql, (table,))))

    # Step 3.

    def store(self, rows: Iterable[Sequence[Any]]) -> None:
        """Store rows of the query that `prepare` has returned."""
        self._database.execute("BEGIN")
        for tag, group in groupby(rows, itemgetter(0)):
            if tag == _SCHEMA_TAG:
                self._fetched_schema.update(map(itemgetter(1, 2), group))
                continue
            _, columns, insert = self._transfers[tag]
            values = map(itemgetter(slice(1, 1 + len(columns))), group)
            self._database.executemany(insert, values)
        self._database.execute("COMMIT")

    @property
    def is_current(self) -> bool:
        """Whether the stored rows belong to the definitions that `prepare` has used."""
        return self._fetched_schema == {each.name: each.sql for each in self._created}

    # Step 4.

    def run(self) -> tuple[list[Column], list[Any]]:
        """Run the query, and return its columns and rows. Any thread may call this method."""
        with self._running, closing(self._database):
            cursor = self._database.execute(self._query.sql, self._query.parameters)
            rows = queries.fetch(cursor, MAX_COPY_BYTES)
        if rows is None:
            raise self._too_large("its result", "return fewer rows")
        return self._columns, rows

    # Errors.

    def explain(self, error: Exception) -> errors.Error:
        """Return the driver's exception for one of `FAILURES`."""
        message = str(error)
        if isinstance(error, apsw.BindingsError):
            return errors.ProgrammingError(message)
        if isinstance(error, UnicodeDecodeError):
            return errors.sql_error(f"a TEXT value is not valid UTF-8 ({error}); cast it to BLOB")
        if isinstance(error, apsw.FullError):
            hint = "read fewer columns, use a local read, or filter the rows in the application"
            return self._too_large("the columns that it reads", hint)
        name = message.removeprefix("no such function: ")
        if ascii_upper(name) in BUILT_IN_FUNCTIONS:
            return self._unsupported(f"call {name}(), which only the nodes have")
        return errors.from_sqlite(getattr(error, "extendedresult", apsw.SQLITE_ERROR), message)

    def _unsupported(self, action: str) -> errors.Error:
        return errors.NotSupportedError(
            f"the query needs {self._query.need}, so it runs in this process, where it cannot"
            f" {action}; split it into two queries"
        )

    def _too_large(self, what: str, hint: str) -> errors.Error:
        return errors.DataError(
            f"the query needs {self._query.need}, so it runs in this process, but {what} would"
            f" exceed {MAX_COPY_BYTES >> 20} MiB; {hint}"
        )


def _rowid_name(database: apsw.Connection, table: str, columns: list[str]) -> list[str]:
    """Return one name that refers to a table's rowid, or nothing if there is none."""
    taken = set(map(ascii_upper, columns))
    for name in _ROWID_NAMES:
        if name not in taken:
            with suppress(apsw.SQLError):  # The table is WITHOUT ROWID.
                database.execute(f"SELECT {name} FROM {quoted(table)}")
                return [name]
    return []


@cache
def _sqlite_functions() -> frozenset[str]:
    """Return the uppercase names of SQLite's own functions."""
    with closing(apsw.Connection(":memory:")) as empty:
        return frozenset(ascii_upper(row[0]) for row in empty.execute("PRAGMA function_list"))
