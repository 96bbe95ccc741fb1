"""Validates an uploaded database file, and replaces the cluster's database with it.

The file is untrusted. An upload may have corrupted pages, a hand-edited schema, forbidden functions
in triggers, or a CHECK constraint that never terminates. A restore therefore has three steps:

1. `inspect` opens the file read-only, with triggers and views disabled. The inspection validates
   each schema object like a client's statement, and checks every page that is in use.
   `PageCheck` covers the free pages too.
2. `prepare` copies the system tables of the running cluster into the file.
3. `install` atomically replaces the live database with the file.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raftsql.engine.changes import begin_history
from raftsql.engine.errors import StateMachineStopped, code_of, is_unexpected
from raftsql.engine.files import snapshot
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.functions.registry import add_functions
from raftsql.engine.queries.reader import PROGRESS_STEPS
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.authorizer import DENY, INTERNAL_PREFIX, OK, SAMPLES
from raftsql.engine.sqlite.bytecode import inspect_bytecode
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.definitions import generated_expressions
from raftsql.engine.sqlite.schema import (
    OBJECTS_SQL,
    Schema,
    rowid_name,
    tables_with_prefix,
)
from raftsql.engine.statements.changed_rows import MAX_ROWID, MAX_SEQUENCE_ROWID
from raftsql.engine.statements.headers import header_of
from raftsql.engine.statements.schema_rules import MAX_SHOWN_CHARACTERS, violations
from raftsql.engine.transactions.ordinary import DONE
from raftsql.engine.writes.sessions import WriteSessions
from raftsql.raft.messages import Entry, Position
from raftsql.sql.allowlist import UNKNOWN_FUNCTION, function_rejection
from raftsql.sql.classify import DeterminismMode, StatementKind
from raftsql.sql.request_checks import statement_info
from raftsql_common.backup_label import CHANGED_BACKUP, NewerBackup, read_label, remove_label
from raftsql_common.file_header import (
    CHECKSUM_BYTES,
    FILE_HEADER_BYTES,
    database_bytes,
    has_checksums,
    header_problem,
    page_size,
)
from raftsql_common.sqlite_config import CHECKSUM_VFS, LIMITS
from raftsql_common.tokens import ascii_upper, quoted

MAX_INTEGRITY_ERRORS: Final = 10
"""Maximum number of errors that the integrity check reports."""

MAX_CHECK_INSTRUCTIONS: Final = 10_000_000
"""Maximum size of the integrity check's program, which covers all tables at once. Generated columns
that refer to each other could otherwise expand to gigabytes."""

_TOO_COMPLEX: Final = (
    "out of memory while checking the file: its schema may be too complex; try again, or simplify"
    " its generated columns"
)

_INDEX_HINT: Final = (
    "an index on an expression can depend on the processor and the C library. If the file was"
    " written with others, drop the index in a copy of the file, use `raftsql restore --changed`,"
    " and create the index again"
)

_PARTIAL_INDEXES: Final = (
    "SELECT i.name FROM sqlite_schema AS t, pragma_index_list(t.name) AS i"
    " WHERE t.type = 'table' AND i.partial"
)

INSPECTION_CACHE_KIB: Final = 16_000
"""The page cache size for the integrity check, which looks up every row in every index. With
SQLite's default of 2 MB, the check rereads most pages and takes a third longer."""

COPY_PROGRESS_STEPS: Final = 5_000
"""The number of SQLite VM steps between calls of `expired` while a file is copied. Copying a row of
any size takes four steps."""

HARMLESS_INTEGRITY_ERRORS: Final = (
    "malformed inverted index",
    "unable to validate the inverted index",
    "fts5: ",
)
"""Prefixes of integrity errors that concern a full-text index, and not the file. Any writer can
cause them, for example with a `delete` command that has the wrong values."""

_SQLITE_TABLES: Final = {
    "sqlite_sequence": "CREATE TABLE sqlite_sequence(name,seq)",
    "sqlite_stat1": "CREATE TABLE sqlite_stat1(tbl,idx,stat)",
    "sqlite_stat3": "CREATE TABLE sqlite_stat3(tbl,idx,neq,nlt,ndlt,sample)",
    "sqlite_stat4": "CREATE TABLE sqlite_stat4(tbl,idx,neq,nlt,ndlt,sample)",
}
"""The definitions of the tables that SQLite creates itself. With any other definition, the next
AUTOINCREMENT insert or ANALYZE would report corruption."""


class RestoreProblem(NamedTuple):
    """A reason why a file cannot be restored."""

    location: str
    """The affected schema object, or "file" for a file-level problem."""
    reason: str

    @property
    def is_imprecise_index(self) -> bool:
        """Whether this is an index entry that another build has rounded differently.

        A search can miss such an entry until `rebuild_expression_indexes` has run.
        """
        notice = r"index .* stores an imprecise floating-point value for row \d+"
        return self.location == "file" and bool(re.fullmatch(notice, self.reason, re.DOTALL))


class InspectionCanceled(Exception):
    """The caller has stopped the inspection or the copy of a file."""


def inspect(
    path: Path,
    *,
    mode: DeterminismMode = DeterminismMode.PINNED,
    expired: Callable[[], bool] | None = None,
    on_schema_valid: Callable[[], None] | None = None,
) -> list[RestoreProblem]:
    """Return the problems that prevent restoring a file. The file must not be open for writing.

    `on_schema_valid` is called after the schema has passed validation, before the pages are
    checked.

    Raises:
        InspectionCanceled: `expired` returned true.
    """
    try:
        with path.open("rb") as file:
            if problem := header_problem(file.read(FILE_HEADER_BYTES), path.stat().st_size):
                return [RestoreProblem("file", problem)]
            read_label(file)  # This checks the format version.
        connection = _open_to_inspect(path, expired)
    except (apsw.Error, OSError, NewerBackup) as error:
        return [RestoreProblem("file", f"cannot open the file: {error}")]
    try:
        # Validate the schema first, because the integrity check evaluates its expressions.
        problems = list(_schema_problems(connection, mode)) or list(_quoting_problems(connection))
        if on_schema_valid is not None and not problems:
            on_schema_valid()
        problems = problems or list(_page_problems(connection))
        return problems or list(_rowid_problems(connection))
    except apsw.InterruptError as error:
        raise InspectionCanceled(path.name) from error
    except apsw.NoMemError:
        return [RestoreProblem("file", _TOO_COMPLEX)]
    except (apsw.Error, UnicodeError) as error:
        return [RestoreProblem("file", describe_corruption(error))]
    finally:
        connection.close()


def describe_corruption(error: Exception) -> str:
    """Return a description of an error that occurred while reading a file's pages."""
    if code_of(error) == apsw.SQLITE_IOERR_DATA:
        return CHANGED_BACKUP
    return f"the file is corrupted: {error}"


class PageCheck:
    """Verifies the checksum of every page of a file, which may still be growing.

    An integrity check skips the free pages, but every copy of a database reads them. If one were
    damaged in a restored file, no node could make a backup or repair another.
    """

    def __init__(self, path: Path) -> None:
        self._path, self._offset = path, 0

    def finds_damage(self) -> bool:
        """Read the pages that have been added since the last call."""
        with self._path.open("rb") as start:
            header, size = start.read(FILE_HEADER_BYTES), self._path.stat().st_size
        if header_problem(header) or not has_checksums(header):
            return False
        page, end = page_size(header), min(size, database_bytes(header) or size)
        flags = [apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_MAIN_DB, 0]
        file = apsw.VFSFile(CHECKSUM_VFS, str(self._path.resolve()), flags)
        try:
            file.xRead(FILE_HEADER_BYTES, 0)  # The header turns the checksums on.
            while self._offset + page <= end:
                file.xRead(page, self._offset)
                self._offset += page
        except apsw.IOError:
            return True
        finally:
            file.xClose()
        return False


def _open_to_inspect(path: Path, expired: Callable[[], bool] | None) -> apsw.Connection:
    connection = snapshot.open_immutable(path, reads_ahead=True)
    _harden(connection)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_VIEW, 0)
    connection.limit(apsw.SQLITE_LIMIT_VDBE_OP, MAX_CHECK_INSTRUCTIONS)
    connection.execute("PRAGMA query_only = ON")
    connection.authorizer = _authorize_inspection
    if expired is not None:
        connection.set_progress_handler(expired, PROGRESS_STEPS)
    return connection


def _harden(connection: apsw.Connection) -> None:
    for limit, maximum in LIMITS.items():
        connection.limit(limit, maximum)
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0)
    connection.config(apsw.SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER, 0)
    connection.execute("PRAGMA cell_size_check = ON; PRAGMA mmap_size = 0")


_INSPECTION_PRAGMAS: Final = frozenset(
    # Full-text tables read page_size, data_version and user_version internally.
    {"integrity_check", "table_list", "page_count", "page_size", "data_version", "user_version"}
    | {"cache_size", "index_info"}
    # These show which tables have rowids.
    | {"table_xinfo", "index_list"}
)


def _authorize_inspection(
    action: int, first: str | None, second: str | None, schema: str | None, by: str | None
) -> int:
    """Allow the actions that the integrity check needs.

    The allowed actions include the write statements that virtual tables prepare. Such statements
    are harmless, because the connection is read-only.
    """
    if action == apsw.SQLITE_FUNCTION:
        # A column default may name an unknown function, which nothing can call.
        reason = function_rejection(ascii_upper(second or ""), in_write=True)
        allowed = reason in (None, UNKNOWN_FUNCTION)
    elif action == apsw.SQLITE_PRAGMA:
        allowed = (first or "").lower() in _INSPECTION_PRAGMAS
    else:
        allowed = action not in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH)
    return OK if allowed else DENY


def _schema_problems(
    connection: apsw.Connection, mode: DeterminismMode
) -> Iterator[RestoreProblem]:
    try:
        rows: list[Any] = connection.execute(
            "SELECT type, name, tbl_name, sql FROM sqlite_schema ORDER BY rowid"
        ).fetchall()
    except UnicodeDecodeError as error:
        yield RestoreProblem("file", f"the schema is not valid UTF-8: {error.object[:80]!r}")
        return
    is_readable = True
    for kind, name, table, sql in rows:
        reason = _problem_of(kind, name, table, sql, mode)
        if reason is not None:
            is_readable = False
            yield RestoreProblem(f"{_truncate(kind)} {_truncate(name)}", reason)
    if is_readable:
        schema = Schema(connection.execute(OBJECTS_SQL).fetchall())
        for name, message in violations(connection, schema):
            yield RestoreProblem(name or "file", message)


def _problem_of(kind: Any, name: Any, table: Any, sql: Any, mode: DeterminismMode) -> str | None:
    if not all(isinstance(value, str) for value in (kind, name, table)):
        return "its schema entry is corrupted"
    if any(each.lower().startswith(INTERNAL_PREFIX) for each in (name, table)):
        return "it is a raftsql system table; create the file with `raftsql backup`"
    if sql is None:
        automatic = kind == "index" and name.startswith("sqlite_autoindex_")
        return None if automatic else "its definition is missing"
    if not isinstance(sql, str):
        return "its schema entry is corrupted"
    if kind == "table" and sql == _SQLITE_TABLES.get(name):
        return None
    if name.lower().startswith("sqlite_"):
        return "names that start with sqlite_ are reserved"
    info = statement_info(sql, mode)
    if info.message:
        return info.message
    if info.kind is not StatementKind.DDL:
        return "its definition is not a CREATE statement"
    return None


def _quoting_problems(connection: apsw.Connection) -> Iterator[RestoreProblem]:
    """Find double-quoted string literals in indexes and generated columns.

    If a column with the same name as the string were added later, the expression would change and
    corrupt the index. Clients' statements are subject to the same rule.
    """
    definitions: list[Any] = connection.execute(
        "SELECT type, name, sql FROM sqlite_schema WHERE type IN ('table', 'index')"
        " AND rootpage AND sql IS NOT NULL AND name NOT LIKE 'sqlite~_%' ESCAPE '~'"
        " ORDER BY type = 'index'"
    ).fetchall()
    with closing(add_functions(apsw.Connection(":memory:"))) as empty:
        _harden(empty)
        empty.authorizer = _authorize_inspection
        # A definition takes only a few steps, so interrupt anything longer.
        empty.set_progress_handler(lambda: True, PROGRESS_STEPS)
        for kind, name, sql in definitions:
            reason = _misquoted(empty, kind, name, sql)
            if reason is not None:
                yield RestoreProblem(f"{kind} {_truncate(name)}", f"{reason} {_QUOTING_HINT}")


def _misquoted(empty: apsw.Connection, kind: str, name: str, sql: str) -> str | None:
    """Return SQLite's error if the definition `sql` has a double-quoted string literal, or None.

    The check recreates the table or index in the scratch database `empty`.
    """
    computed = ", ".join(generated_expressions(sql)) if kind == "table" else ""
    try:
        empty.config(apsw.SQLITE_DBCONFIG_DQS_DDL, int(kind == "table"))
        empty.execute(sql)
        empty.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
        if computed:
            empty.execute(f"EXPLAIN SELECT {computed} FROM {quoted(name)}")
    except apsw.Error as error:
        return str(error) if _STRING_LITERAL_ERROR in str(error) else None
    return None


_STRING_LITERAL_ERROR: Final = "should this be a string literal"
"""Part of SQLite's error message for a double-quoted name that matches no column."""

_QUOTING_HINT: Final = "Recreate it with the string in single quotes"


def _truncate(value: Any) -> str:
    return str(value)[:MAX_SHOWN_CHARACTERS]


def _rowid_problems(connection: apsw.Connection) -> Iterator[RestoreProblem]:
    """Find tables that contain the largest rowid, after which SQLite assigns rowids at random."""
    for name in tables_with_prefix(connection, ""):
        number = rowid_name(connection, name)
        # SQLite adds rows to `sqlite_sequence` after the highest one that a client may write.
        limit = MAX_SEQUENCE_ROWID * 3 // 2 if name == "sqlite_sequence" else MAX_ROWID
        highest = f"SELECT 1 FROM main.{quoted(name)} WHERE {number} > ?"
        if number is not None and connection.execute(highest, (limit,)).fetchall():
            yield RestoreProblem(
                f"table {_truncate(name)}",
                f"it contains a rowid above {limit}, so SQLite could assign rowids at"
                " random; change that rowid",
            )


def _page_problems(connection: apsw.Connection) -> Iterator[RestoreProblem]:
    connection.execute(f"PRAGMA cache_size = -{INSPECTION_CACHE_KIB}")
    messages = _integrity_messages(connection)
    for message in messages:
        if message != "ok" and not message.startswith(HARMLESS_INTEGRITY_ERRORS):
            yield RestoreProblem("file", message)
    if any(" missing from index " in message for message in messages):
        yield RestoreProblem("file", _INDEX_HINT)


def _integrity_messages(connection: apsw.Connection) -> list[str]:
    """Run the integrity check, which examines the file's structure first, and then each table.

    If a table's expression fails for a row, check the other tables separately.
    """
    check = f"PRAGMA integrity_check({MAX_INTEGRITY_ERRORS})"
    # Raise an error if the check can't be compiled, because it would not examine the structure.
    inspect_bytecode(connection, check)
    messages, is_complete = run_check(connection, check)
    for table in () if is_complete else tables_with_prefix(connection, ""):
        messages += run_check(connection, f"PRAGMA integrity_check({quoted(table)})")[0]
    return messages


def run_check(connection: apsw.Connection, pragma: str) -> tuple[list[str], bool]:
    """Run `integrity_check` or `quick_check`. Return its messages, and whether it has finished.

    The check ends early if an expression fails, such as that of a generated column that was added
    after its rows. That is not corruption. Any other error is raised.
    """
    messages: list[str] = []
    try:
        for (message,) in connection.execute(pragma):
            messages.append(str(message))  # The rows before an error count too.
    except (apsw.Error, UnicodeDecodeError) as error:
        if is_unexpected(error) and code_of(error) != apsw.SQLITE_CORRUPT_VTAB:
            raise
        return messages, False
    return messages, True


def rebuild_expression_indexes(path: Path, *, expired: Callable[[], bool] | None = None) -> None:
    """Compute the partial and expression indexes again, in a closed file with a trusted schema.

    The file is not synced, and is unusable after an error.
    """
    remove_label(path)
    try:
        with closing(add_functions(apsw.Connection(str(path)))) as connection:
            connection.execute("PRAGMA synchronous = OFF; PRAGMA journal_mode = OFF").fetchall()
            _harden(connection)
            connection.set_progress_handler(expired, PROGRESS_STEPS)
            connection.execute("REINDEX EXPRESSIONS")
            for (name,) in connection.execute(_PARTIAL_INDEXES).fetchall():
                connection.execute(f"REINDEX main.{quoted(str(name))}")
    except apsw.InterruptError as error:
        raise InspectionCanceled(f"stopped rebuilding the indexes of {path.name}") from error
    except apsw.Error as error:
        raise OSError(f"cannot rebuild an index: {error}; {_INDEX_HINT}") from error


def recorded_result(live: Path, entry: Entry) -> bytes | None:
    """Return the result of a RESTORE that must be skipped, or None if it must be applied.

    A RESTORE is skipped if it is a retry, or if its session is unknown.
    """
    header = header_of(entry.payload)
    if not header.session:
        return None
    with closing(open_connection(live, ConnectionKind.SERVICE)) as source:
        return WriteSessions(source).lookup(header.session, header.sequence, header.acknowledged)


def prepare(path: Path, live: Path, entry: Entry, *, vfs: str = "") -> bytes:
    """Copy the system tables from `live` into an inspected file, and return the RESTORE's result.

    The copied tables reflect the state after `entry`. All earlier entries must have been applied to
    `live`, and `recorded_result` must have returned None. Afterwards, `path` is closed and ready
    for `install`.

    This function is idempotent, so it can run again after a crash. The running time does not depend
    on the size of the file.
    """
    try:
        snapshot.detach_wal(path)
        remove_label(path)
        with (
            closing(open_connection(live, ConnectionKind.SERVICE)) as source,
            closing(apsw.Connection(str(path), apsw.SQLITE_OPEN_READWRITE, vfs or None)) as target,
        ):
            _harden(target)
            target.execute("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")
            target.execute("PRAGMA journal_mode = DELETE")
            system_tables.create(target)
            _copy_cluster_state(source, target, entry)
    except (apsw.Error, OSError) as error:
        raise StateMachineStopped(f"cannot prepare {path.name} for restore: {error}") from error
    return DONE


def begin(path: Path, position: Position, membership: bytes) -> None:
    """Add the system tables of a new cluster to a backup file.

    The cluster's log starts after `position`.
    """
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
    try:
        system_tables.create(connection)
        connection.execute("BEGIN IMMEDIATE")
        system_tables.set_fact(connection, system_tables.MEMBERSHIP, membership)
        WriteSessions(connection).save(position.index, position.term, clock_ms=0)
        connection.execute("COMMIT")
    finally:
        connection.close(True)


def copy_with_checksums(
    source: Path, target: Path, *, expired: Callable[[], bool] | None = None
) -> None:
    """Copy a plain SQLite database to a new file that has page checksums.

    The cost grows with the file size, but the copy needs no cluster state and can be made in
    advance. `expired` is called every few megabytes. The new file is not synced.
    """
    connection = snapshot.open_immutable(source)
    try:
        _harden(connection)
        if expired is not None:
            connection.set_progress_handler(expired, COPY_PROGRESS_STEPS)
        connection.execute("PRAGMA synchronous = OFF")
        connection.reserve_bytes("main", CHECKSUM_BYTES)
        page = _first_page(connection, target)

        def write_first_page(action: int, operation: str | None, *_: str | None) -> int:
            """Write page 1 of the target when VACUUM begins its transaction.

            The VFS enables checksums when it sees page 1. SQLite normally writes page 1 last, which
            would leave the other pages without checksums. Writing page 1 before the transaction
            begins would fail, because VACUUM INTO requires an empty target.
            """
            if action == apsw.SQLITE_TRANSACTION and operation == "BEGIN":
                target.write_bytes(page)
            return OK

        connection.authorizer = write_first_page
        connection.execute("VACUUM INTO ?", (str(target),))
    except apsw.InterruptError as error:
        raise InspectionCanceled(source.name) from error
    except apsw.Error as error:
        raise OSError(f"cannot copy {source.name}: {error}") from error
    finally:
        connection.close(True)


def _first_page(original: apsw.Connection, path: Path) -> bytes:
    """Return page 1 of an empty database with the settings of `original` and page checksums.

    The database is temporarily created at `path`, because the VFS adds checksums only to files.
    """
    with closing(apsw.Connection(str(path))) as empty:
        empty.execute("PRAGMA synchronous = OFF")
        empty.reserve_bytes("main", CHECKSUM_BYTES)
        for setting in ("page_size", "encoding", "auto_vacuum"):
            empty.pragma(setting, original.pragma(setting))
        empty.execute("PRAGMA user_version = 1")  # SQLite writes no page until something changes.
    page = path.read_bytes()
    path.unlink()
    return page


def _copy_cluster_state(source: apsw.Connection, target: apsw.Connection, entry: Entry) -> None:
    header = header_of(entry.payload)
    source.execute("BEGIN")
    target.execute("BEGIN IMMEDIATE")
    last, clock_ms = system_tables.position(source)
    assert last.index == entry.index - 1, f"entry {entry.index} cannot follow entry {last.index}"
    for name in tables_with_prefix(source, INTERNAL_PREFIX):
        _copy_rows(name, source, target)
    for name in tables_with_prefix(target, SAMPLES):
        target.execute(f"DELETE FROM {quoted(name)}")
    sessions = WriteSessions(target)
    clock_ms = max(clock_ms, header.clock_ms)
    begin_history(target, entry.index, clock_ms, header.seed)
    if header.session:
        sessions.record(entry.index, header.session, header.sequence, header.acknowledged, DONE)
    sessions.save(entry.index, entry.term, clock_ms)
    target.execute("COMMIT")


def _copy_rows(name: str, source: apsw.Connection, target: apsw.Connection) -> None:
    target.execute(f"DELETE FROM {quoted(name)}")
    rows = source.execute(f"SELECT * FROM {quoted(name)}")
    width = len(target.execute("SELECT 1 FROM pragma_table_info(?)", (name,)).fetchall())
    placeholders = ", ".join("?" * width)
    target.executemany(f"INSERT INTO {quoted(name)} VALUES ({placeholders})", rows)


# Installing a file must be atomic: a crash leaves either the old database or the new one. The
# difficulty is the old WAL. SQLite finds it by name and would replay it into the new file, but the
# old file may be incomplete without it. Installation therefore has three steps:
#
# 1. Sync the new file and rename it to `...-ready`. From now on, it counts as the database.
# 2. Remove the old WAL and its index, and sync the directory.
# 3. Rename the new file to the database's name.
#
# `finish_install` performs steps 2 and 3. A node calls it at startup, before opening the database.
#
# To keep the old database, step 1 uses the name `...-repaired` instead. `finish_install` then moves
# the old file and its WAL aside before it renames the new file to `...-ready`.

MAX_REPLACED_FILES: Final = 2
"""Maximum number of replaced database files that are kept for inspection. Beyond this limit, the
oldest file is deleted."""

_READY: Final = "-ready"

_REPAIRED: Final = "-repaired"

WAL_LINK: Final = "-wal-link"
"""The file name suffix of a hard link to the WAL. The link preserves the WAL's contents if another
process deletes the WAL."""

_JOURNAL_SUFFIXES: Final = ("-wal", WAL_LINK, "-shm", "-journal")


def sibling_path(path: Path, suffix: str) -> Path:
    """Return the path of a file beside a database, such as its WAL."""
    return path.with_name(path.name + suffix)


def install(incoming: Path, live: Path, disk: Disk, *, keep_old: bool = False) -> None:
    """Replace the database at `live` with the file at `incoming`, durably.

    Both files must be closed and in the same directory, and `incoming` must have no WAL. With
    `keep_old`, the old database is renamed to `replaced-N.db`.
    """
    assert incoming.parent == live.parent, "both files must be in the same directory"
    leftover = sibling_path(incoming, "-wal")
    assert not leftover.exists() or not leftover.stat().st_size, (
        f"the file to install has a non-empty WAL: {leftover}"
    )
    disk.sync_file(incoming)
    disk.rename(incoming, sibling_path(live, _REPAIRED if keep_old else _READY))
    disk.sync_directory(live.parent)
    finish_install(live, disk)


def finish_install(live: Path, disk: Disk) -> bool:
    """Complete a pending installation, for example after a crash.

    Return False if no installation was pending.
    """
    ready, repaired = sibling_path(live, _READY), sibling_path(live, _REPAIRED)
    if repaired.exists():
        _move_aside(live, disk)
        disk.rename(repaired, ready)
    if not ready.exists():
        return False
    for suffix in _JOURNAL_SUFFIXES:
        disk.remove(sibling_path(live, suffix))
    disk.sync_directory(live.parent)
    disk.rename(ready, live)
    disk.sync_directory(live.parent)
    return True


def _move_aside(live: Path, disk: Disk) -> None:
    """Rename a database and its WAL to the next `replaced-N.db`, and prune old replaced files.

    The database file moves last, so that an attempt after a crash chooses the same number.
    """
    if not live.exists():
        return
    matches = (re.fullmatch(r"replaced-(\d+)\.db", path.name) for path in live.parent.iterdir())
    numbers = sorted(int(match[1]) for match in matches if match)
    numbers.append(max(numbers, default=0) + 1)
    paths = [live.with_name(f"replaced-{number}.db") for number in numbers]
    for old in paths[:-MAX_REPLACED_FILES]:
        for suffix in (*_JOURNAL_SUFFIXES, ""):
            disk.remove(sibling_path(old, suffix))
    for suffix in ("-wal", ""):
        if sibling_path(live, suffix).exists():
            disk.rename(sibling_path(live, suffix), sibling_path(paths[-1], suffix))
        disk.sync_directory(live.parent)
