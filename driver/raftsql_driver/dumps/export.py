"""The walk over a database that `.dump`, `iterdump()`, `backup --sql` and `backup()` share.

`walk` decides what recreates a database, and in which order. Its callers only write the steps as
text or execute them. It uses ordinary queries, so it needs only the permission to read the tables.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from raftsql_common.exact_rows import Query, tagged_rows
from raftsql_common.tokens import WORD, ascii_upper, literal, quoted, terminated, tokenize
from raftsql_driver.dumps.loader import VirtualTable
from raftsql_driver.errors import NotSupportedError

type Warn = Callable[[str], None]

MAX_INSERT_ROWS: Final = 200
"""Maximum number of rows per INSERT. Loading a dump costs one round trip per statement."""

INSERT_CHARACTERS: Final = 1 << 20
"""Target length of an INSERT, which is a quarter of the length that a node accepts."""

_HAS_HIDDEN_ROWID: Final = """SELECT 1 FROM pragma_table_list({0}) WHERE schema = 'main' AND NOT wr
    AND (NOT EXISTS (SELECT 1 FROM pragma_table_xinfo({0}) WHERE pk)
    OR EXISTS (SELECT 1 FROM pragma_index_list({0}) WHERE origin = 'pk'))"""
"""A query that returns a row if a table has a rowid, but no column that is an alias for it."""


class Style(Enum):
    """What the steps of a walk are for."""

    COPY = auto()
    """An exact copy in an empty SQLite database. A virtual table's definition goes directly into
    `sqlite_schema`, and its shadow tables are copied, so the target doesn't need its module."""
    SCRIPT = auto()
    """A script that a cluster accepts, even if it has other tables. Virtual tables are created and
    filled by ordinary statements, and the statistics of ANALYZE are left out."""
    SQLITE3 = auto()
    """What sqlite3's `iterdump()` writes, but with the virtual tables of `SCRIPT`. It has no hidden
    rowids, `user_version` or `application_id`."""


class RunStatement(NamedTuple):
    """A step that is one statement. `name` is the object that it belongs to."""

    name: str
    sql: str

    def script(self) -> Iterator[str]:
        yield terminated(self.sql)


class InsertRows(NamedTuple):
    """A step that fills a table. `values` must be consumed before the next step."""

    name: str
    columns: list[str]
    values: Iterable[Sequence[Any]]

    @property
    def insert(self) -> str:
        return f"INSERT INTO {quoted(self.name)}({','.join(self.columns)}) VALUES"

    def script(self) -> Iterator[str]:
        batch: list[str] = []
        characters = 0
        for row in self.values:
            text = f"\n({','.join(map(_literal_without_cr, row))})"
            characters += len(text)
            if batch and (len(batch) == MAX_INSERT_ROWS or characters > INSERT_CHARACTERS):
                yield f"{self.insert}{','.join(batch)};\n"
                batch, characters = [], len(text)
            batch.append(text)
        if batch:
            yield f"{self.insert}{','.join(batch)};\n"


type Step = RunStatement | InsertRows


def _literal_without_cr(value: Any) -> str:
    """Return `literal(value)` without carriage returns, which `sqlite3` and `open()` would drop."""
    if "\r" not in (sql := literal(value)):
        return sql
    # Backslashes are escaped too, so that every backslash in the result starts an escape.
    escaped = sql.replace("\\", r"\/").replace("\r", r"\r")
    return rf"replace(replace({escaped},'\r',char(13)),'\/','\')"


def _reject(problem: str) -> None:
    raise NotSupportedError(problem)


def walk(query: Query, style: Style, only: str = "", warn: Warn = _reject) -> Iterator[Step]:
    """Yield the steps that recreate a database, which must run with foreign keys turned off.

    Args:
        query: The function that runs a query. For a consistent result, use one transaction.
        style: What the steps are for.
        only: A condition on `sqlite_schema` that selects the objects. The default is all of them.
        warn: Called with a message for rows that the style can't export. The default raises.
    """
    source = f"sqlite_schema WHERE sql IS NOT NULL AND ({only or 1}) ORDER BY rowid"
    objects = list(tagged_rows(query, source, ["type", "name", "sql"]))
    objects = [o for o in objects if o[1] == "sqlite_stat1" or not o[1].startswith("sqlite_")]
    tables = dict(sorted((name, sql) for kind, name, sql in objects if kind == "table"))
    virtual = {n: VirtualTable.parse(n, s) for n, s in tables.items() if s.startswith("CREATE VIR")}
    shadows = {ascii_upper(name) for table in virtual.values() for name in table.shadows}
    writes_schema = style is Style.COPY and bool(virtual)

    if style is not Style.SQLITE3 and not only:
        for pragma in ("user_version", "application_id"):
            ((value,),) = query(f"PRAGMA {pragma}")
            if value:
                yield RunStatement(pragma, f"PRAGMA {pragma} = {value}")
    if writes_schema:
        yield RunStatement("sqlite_schema", "PRAGMA writable_schema = ON")
    for name, sql in tables.items():
        if name in virtual:
            yield RunStatement(name, virtual[name].schema_insert if writes_schema else sql)
        elif name == "sqlite_stat1":
            if style is not Style.SCRIPT:
                yield RunStatement(name, 'ANALYZE "sqlite_master"')  # This creates the table.
                yield _rows(query, name, with_rowid=style is Style.COPY)
        elif style is Style.COPY or ascii_upper(name) not in shadows:
            yield RunStatement(name, sql)
            yield _rows(query, name, with_rowid=style is not Style.SQLITE3)
    # Triggers follow the rows, which must not fire them.
    yield from (RunStatement(name, sql) for kind, name, sql in objects if kind != "table")
    yield from _counters(query, style, tables, only)
    if writes_schema:  # RESET also reloads the schema, which now has the virtual tables.
        yield RunStatement("sqlite_schema", "PRAGMA writable_schema = RESET")
    else:  # An index of external content comes last, because it may read any table or view.
        for table in sorted(virtual.values(), key=lambda table: bool(table.content)):
            yield from _fill(query, table, warn)


def _rows(query: Query, table: str, *, with_rowid: bool, where: str = "1") -> InsertRows:
    """Read the columns that are not generated, after the rowid unless one of them is its alias."""
    info = list(tagged_rows(query, f"pragma_table_xinfo({literal(table)})", ["name", "hidden"]))
    columns = [quoted(name) for name, hidden in info if not hidden]
    if with_rowid and list(query(_HAS_HIDDEN_ROWID.format(literal(table)))):
        taken = {name.lower() for name, _ in info}
        columns[:0] = [name for name in ("rowid", "_rowid_", "oid") if name not in taken][:1]
    source = f"{quoted(table)} NOT INDEXED WHERE {where}"
    return InsertRows(table, columns, tagged_rows(query, source, columns))


def _counters(query: Query, style: Style, tables: dict[str, str], only: str) -> Iterator[Step]:
    """Restore the AUTOINCREMENT counters, so that no rowid is reused."""
    names = [
        literal(name)
        for name, sql in tables.items()
        if any(token.kind is WORD and token.key == "AUTOINCREMENT" for token in tokenize(sql))
    ]
    if names:  # Otherwise the target has no sqlite_sequence, even if the source has.
        table, where = "sqlite_sequence", f"name IN ({', '.join(names)})"
        own = f" WHERE {where}" if only or style is Style.SCRIPT else ""  # Keep other counters.
        yield RunStatement(table, f'DELETE FROM "{table}"{own}')
        yield _rows(query, table, with_rowid=style is Style.COPY, where=where)


def _fill(query: Query, table: VirtualTable, warn: Warn) -> Iterator[Step]:
    """Restore the options and the rows of a virtual table through its module."""
    if table.module == "FTS5":
        config = f"{quoted(f'{table.name}_config')} WHERE k != 'version'"
        for key, value in list(tagged_rows(query, config, ["k", "v"])):
            option = f"{literal(key)}, {literal(value)}"
            yield RunStatement(table.name, f"{table.command}, rank) VALUES ({option})")
    if table.content == "":
        warn(f"{table.name} is a contentless full-text table, so only a backup can keep its index")
    elif table.content:
        yield RunStatement(table.name, f"{table.command}) VALUES ('rebuild')")
    elif table.shadows:
        yield InsertRows(table.name, table.row, tagged_rows(query, quoted(table.name), table.row))


def copy_script(query: Query) -> Iterator[str]:
    """Yield the statements of `backup --sql`, which make an exact copy in plain SQLite."""
    yield "PRAGMA foreign_keys = OFF;\nBEGIN TRANSACTION;\n"
    for step in walk(query, Style.COPY):
        yield from step.script()
    yield "COMMIT;\n"


def iterdump(query: Query, pattern: str | None) -> Iterator[str]:
    """Yield the statements of `iterdump()`, in sqlite3's spelling."""
    if list(query("PRAGMA foreign_key_check")):
        yield "PRAGMA foreign_keys=OFF;"
    yield "BEGIN TRANSACTION;"
    for step in walk(query, Style.SQLITE3, f"name LIKE {literal(pattern)}" if pattern else ""):
        if isinstance(step, RunStatement):
            yield terminated(step.sql).removesuffix("\n")
            continue
        # Only a virtual table has its rowid among the columns.
        into = step.insert if "rowid" in step.columns else f"INSERT INTO {quoted(step.name)} VALUES"
        for row in step.values:
            values = (literal(v).upper() if isinstance(v, bytes) else literal(v) for v in row)
            yield f"{into}({','.join(values)});"
    yield "COMMIT;"
