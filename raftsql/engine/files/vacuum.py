"""Runs VACUUM without changing anything that a write can observe.

Each node runs VACUUM at its own time, and may skip it. SQLite's own VACUUM renumbers rows, reorders
sqlite_schema and may drop sqlite_sequence, so the nodes would then differ. This module preserves
all of those. A node that can't vacuum its file therefore just keeps the larger file.

1. VACUUM INTO, which preserves rowids, writes a compact copy next to the database.
2. The copy gets the tables that SQLite has left out, and the original rows of sqlite_schema.
3. The backup API overwrites the database with the copy, in one transaction.
"""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Final

import apsw

from raftsql.engine.errors import SQL_ERRORS, Interrupted, StatementFailure, code_of, is_exhaustion
from raftsql.engine.files.snapshot import PAGES_PER_STEP
from raftsql.engine.sqlite.bytecode import MAX_INSTRUCTIONS
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.schema import PLAIN, rowid_name, stored_columns, tables_with_prefix
from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.statements.interrupt import PROGRESS_STEPS
from raftsql.engine.writes.writer import Writer
from raftsql.sql.access import CHANGES_SCHEMA
from raftsql_common.stored_types import Done, ErrorCode, Failed, decode_result
from raftsql_common.tokens import quoted

SPARE_BYTES: Final = 16 << 20
"""The disk space that VACUUM leaves free for the Raft log."""

_PLAIN_VFS: Final = "unix"
"""A VFS that ignores page checksums, which VACUUM INTO doesn't write."""


def request_vacuum(writer: Writer, index: int, user: int) -> Done | Failed:
    """Apply the VACUUM entry at `index`, which only checks that `user` may run it."""
    try:
        writer.statements.compiler.check_permissions(
            CompiledStatement(uses=frozenset({(CHANGES_SCHEMA, "")})), user
        )
    except StatementFailure as denied:
        return writer.statements.failure(denied, "VACUUM")
    return Done(-1, 0, rows=[[index]])


def index_in(result: bytes) -> int:
    """Return the index in an encoded result of `request_vacuum`, or 0 for an error."""
    match decode_result(result):
        case Done(columns=None, rows=[[int(index)]]):
            return index
    return 0


def vacuum(writer: Writer) -> Failed | None:
    """Compact the database file, or return why that was skipped. No transaction may be open."""
    with writer.guard, writer.authorizer.disabled():
        try:
            return _lack_of_space(writer) or _write_copy(writer) or _install_copy(writer)
        finally:
            remove_copy(writer.path)


def remove_copy(database: Path) -> None:
    """Remove the copy of a database, which a crash may have left."""
    for suffix in ("", "-journal"):
        Path(f"{_copy_of(database)}{suffix}").unlink(missing_ok=True)


def _copy_of(database: Path) -> Path:
    return Path(f"{database}-vacuum").resolve()


def _skipped(code: int, problem: object) -> Failed:
    return Failed(ErrorCode.SQL, code, str(problem))


def _lack_of_space(writer: Writer) -> Failed | None:
    """Return an error unless the disk has room for the data in both the copy and the WAL."""
    pragma = writer.connection.pragma
    live_bytes = (pragma("page_count") - pragma("freelist_count")) * pragma("page_size")
    needed = 2 * live_bytes + live_bytes // 100 + SPARE_BYTES  # The WAL adds a header to each page.
    free = shutil.disk_usage(writer.path.parent).free
    if needed <= free:
        return None
    problem = f"it needs {needed >> 20} MiB of free disk space, and {free >> 20} MiB are free"
    return _skipped(apsw.SQLITE_FULL, problem)


class _DiskFilled(OSError):
    """The free space has run out during a VACUUM, for example because of another database's."""


def _check_progress(writer: Writer) -> bool:
    """Raise Interrupted or _DiskFilled if the VACUUM must stop. Otherwise return False."""
    if writer.interrupter.is_shutting_down:
        raise Interrupted
    if shutil.disk_usage(writer.path.parent).free < SPARE_BYTES:
        raise _DiskFilled("other files have used the free disk space")
    return False


def _write_copy(writer: Writer) -> Failed | None:
    path, service = _copy_of(writer.path), ConnectionKind.SERVICE
    try:
        path.touch(mode=0o600)
        with closing(open_connection(writer.path, service, vfs=writer.vfs)) as source:
            source.set_progress_handler(lambda: _check_progress(writer), PROGRESS_STEPS)
            source.limit(apsw.SQLITE_LIMIT_VDBE_OP, MAX_INSTRUCTIONS)
            source.execute("PRAGMA synchronous = OFF")
            source.execute("VACUUM INTO ?", (str(path),))
            with closing(open_connection(path, service, vfs=_PLAIN_VFS)) as copy:
                _restore_schema(source, copy)
                if table := _renumbered_table(source, copy):
                    return _skipped(apsw.SQLITE_ERROR, f"it would renumber the rows of {table}")
    except _DiskFilled as error:
        return _skipped(apsw.SQLITE_FULL, error)
    except OSError as error:
        return _skipped(apsw.SQLITE_CANTOPEN, error)
    except SQL_ERRORS as error:
        if code_of(error) == apsw.SQLITE_IOERR_DATA:  # A page of the database is corrupted.
            raise
        return _skipped(code_of(error), error)
    return None


def _restore_schema(source: apsw.Connection, copy: apsw.Connection) -> None:
    """Make the copy's sqlite_schema equal to the source's, apart from the root pages."""
    copy.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
    copy.execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF").fetchall()
    copy.execute("PRAGMA writable_schema = ON; BEGIN")
    objects = list(source.execute("SELECT rowid, type, name, tbl_name, sql FROM sqlite_schema"))
    copied = _root_pages(copy)
    for _, kind, name, _, sql in objects:
        # VACUUM omits the system tables, and sqlite_sequence if no table uses AUTOINCREMENT.
        if str(kind).lower() == "table" and ("table", name) not in copied:
            copy.execute(str(sql))
            _copy_rows(source, copy, str(name))
    roots = _root_pages(copy)
    copy.execute("DELETE FROM sqlite_schema")
    copy.executemany(
        "INSERT INTO sqlite_schema(rowid, type, name, tbl_name, sql, rootpage)"
        " VALUES (?, ?, ?, ?, ?, ?)",
        [(*row, roots[str(row[1]).lower(), row[2]]) for row in objects],
    )
    copy.execute("COMMIT")


def _renumbered_table(source: apsw.Connection, copy: apsw.Connection) -> str | None:
    """Return a table whose rowids VACUUM INTO has not preserved.

    If SQLite can't copy a table's pages, it inserts the rows again with the rowids 1 to N. Unless
    the rows had those rowids already, that changes the first or the last one.
    """
    for table in tables_with_prefix(source, ""):
        if rowid := rowid_name(source, table):
            for end in "min", "max":
                query = f"SELECT {end}({rowid}) FROM {quoted(table)} NOT INDEXED"
                if source.execute(query).get != copy.execute(query).get:
                    return table
    return None


def _root_pages(connection: apsw.Connection) -> dict[tuple[object, object], apsw.SQLiteValue]:
    rows = connection.execute("SELECT type, name, rootpage FROM sqlite_schema")
    return {(kind, name): page for kind, name, page in rows}


def _copy_rows(source: apsw.Connection, copy: apsw.Connection, table: str) -> None:
    columns = stored_columns(copy, table, (PLAIN,))
    names, marks = ", ".join(columns), ", ".join("?" * len(columns))
    rows = source.execute(f"SELECT {names} FROM {quoted(table)}")
    copy.executemany(f"INSERT INTO {quoted(table)}({names}) VALUES ({marks})", rows)


def _install_copy(writer: Writer) -> Failed | None:
    try:
        with (
            closing(apsw.Connection(str(_copy_of(writer.path)), vfs=_PLAIN_VFS)) as copy,
            writer.connection.backup("main", copy, "main") as backup,
        ):
            while not backup.step(PAGES_PER_STEP):
                _check_progress(writer)
    except _DiskFilled as error:
        return _skipped(apsw.SQLITE_FULL, error)
    except apsw.Error as error:
        if not is_exhaustion(code_of(error)):
            raise
        return _skipped(code_of(error), error)
    writer.reconnect()  # Prepared statements and virtual tables refer to the old pages.
    return None
