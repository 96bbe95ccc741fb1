"""Backup, restore and SQL export of the whole database: `.backup`, `.restore` and `.dump`.

A backup is written to a temporary file, verified against its digest, and then renamed. A file with
the requested name is therefore always a complete backup.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from blake3 import blake3

from raftsql_common import platform
from raftsql_common.exact_rows import exact_rows
from raftsql_common.tokens import MAX_STATEMENT_CHARACTERS
from raftsql_driver.errors import OperationalError
from raftsql_shell.output import CommandError, Progress
from raftsql_shell.statements import literal, quote_name, terminated

if TYPE_CHECKING:
    from raftsql_driver import Connection
    from raftsql_shell.admin import AdminClient

PART_BYTES: Final = 960 << 10
"""The size in bytes of one part of an upload. Protobuf needs an extra copy to encode 1 MiB."""


def backup(admin: AdminClient, path: Path, *, force: bool) -> Any:
    """Back up the database to `path`, and return the backup's log index, size and digest."""
    check_unencrypted_name(str(path))
    path = path.resolve()  # If the path is a symbolic link, replace its target.
    check_target(path, force=force)
    try:
        descriptor, temporary = tempfile.mkstemp(prefix=".raftsql-", dir=path.parent)
        try:
            with os.fdopen(descriptor, "wb") as file:
                received = receive(admin.backup(), file)
                file.flush()
                platform.sync(file.fileno())
            Path(temporary).replace(path)
        finally:
            Path(temporary).unlink(missing_ok=True)
    except OSError as error:
        raise CommandError(f"{path}: {error.strerror}") from error
    return received


def receive(parts: Iterable[Any], file: IO[bytes]) -> Any:
    """Write a backup stream to a file, showing progress, and verify its digest.

    Return the final part, which carries the log index, size and BLAKE3 digest of the backup.
    """
    digest, size_bytes, received = blake3(), 0, None
    with Progress() as progress:
        for part in parts:
            data = part.data  # Protobuf copies the bytes on every access.
            file.write(data)
            digest.update(data)
            size_bytes += len(data)
            if part.digest:
                if part.digest != digest.digest() or part.size_bytes != size_bytes:
                    raise CommandError("the backup was corrupted in transit; try again")
                # Keep reading until the stream ends, so that the node sees a completed call.
                received = part
            if data:
                progress.show(f"backing up: {format_progress(size_bytes, part.size_bytes)}")
            else:
                progress.show(f"copying the database on the node: {part.copied_percent}%")
    if received is None:
        raise CommandError("the backup stream ended unexpectedly; try again")
    return received


def restore(admin: AdminClient, path: Path) -> int:
    """Replace the database with a SQLite file, and return the log index of the restore."""
    check_closed(path)
    with path.open("rb") as file:
        result = send(admin, file, path.stat().st_size)
    if result.problems:
        raise CommandError(
            "the file was rejected, and nothing was changed: " + "; ".join(result.problems)
        )
    return int(result.index)


def send(admin: AdminClient, file: IO[bytes], size_bytes: int = 0) -> Any:
    """Upload a file for a restore, showing progress, and return the last progress message.

    Pass 0 for `size_bytes` if the size is unknown.
    """
    last, sent = None, 0
    with Progress() as progress:

        def parts() -> Iterator[bytes]:
            nonlocal sent
            while data := file.read(PART_BYTES):
                sent += len(data)
                yield data
                progress.show(f"uploading: {format_progress(sent, size_bytes)}")

        for last in admin.restore(parts()):
            if last.stage and last.received_bytes == sent:
                progress.show(last.stage)
    if last is None or not (last.index or last.problems):
        raise CommandError(
            "the leader did not report the result of the restore; check `raftsql status`"
        )
    return last


def left_out_note(command: str, names: list[str]) -> str:
    """Return the note that `command`, which is backup or restore, left out some databases."""
    return (
        f"note: this {command} covers only the database main, and leaves out: {', '.join(names)}."
        f" To include every database and the users, run `raftsql {command} --all`"
    )


def format_progress(done: int, size: int) -> str:
    """Format a byte count in MiB, with a percentage if the total size is known."""
    if not size:
        return f"{done >> 20} MiB"
    return f"{done >> 20} of {size >> 20} MiB, {100 * done // size}%"


def check_target(path: Path, *, force: bool) -> None:
    """Raise CommandError if a backup cannot be written to `path`.

    An existing file may be overwritten only with `force`.
    """
    if not os.path.isdir(path.parent):
        raise CommandError(f"no such directory: {path.parent}; create it first")
    if os.path.isdir(path):
        raise CommandError(f"{path} is a directory; specify a file name")
    if os.path.exists(path) and not path.is_file():
        raise CommandError(f"{path} is not a regular file; choose another path")
    if os.path.exists(path) and not force:
        raise CommandError(f"{path} already exists; use --force to overwrite it")
    check_name(path)


def check_unencrypted_name(name: str) -> None:
    """Raise CommandError if an unencrypted backup would have the name of an encrypted file."""
    if name.lower().endswith(".age"):
        raise CommandError(
            f"{name} ends with .age, but the backup would not be encrypted; use"
            " `raftsql backup` with --encrypt-to KEY, or choose another name"
        )


def check_name(path: Path) -> None:
    """Reject a backup destination if a SQLite WAL or journal file exists for that path.

    SQLite would corrupt the new backup by applying the leftover file to it.
    """
    if unmerged := _unmerged_file(path):
        raise CommandError(
            f"{unmerged} exists, and SQLite would corrupt the backup by applying that file;"
            f" choose another path, or close the old database and move {unmerged.name} elsewhere"
        )


def check_closed(path: Path) -> None:
    """Reject a database file that has a non-empty WAL or journal file next to it.

    The WAL or journal contains part of the data, so the database file alone may be out of date or
    corrupted. If `path` is a symbolic link, this function checks next to the link's target, which
    is where SQLite keeps these files.
    """
    if unmerged := _unmerged_file(path.resolve()):
        raise CommandError(
            f"{path} is in use or was not closed cleanly: some of its data is in {unmerged.name};"
            " close the database, or copy it with `sqlite3 FILE '.backup COPY'` or `raftsql backup`"
        )
    with path.open("rb"):
        pass


def _unmerged_file(path: Path) -> Path | None:
    candidates = (path.with_name(path.name + suffix) for suffix in ("-wal", "-journal"))
    return next((file for file in candidates if os.path.exists(file) and file.stat().st_size), None)


# `.dump` generates SQL that recreates the database from one consistent snapshot. It preserves
# rowids even if no column exposes them, because full-text tables refer to them.

MAX_INSERT_ROWS: Final = 200
"""Maximum number of rows per INSERT. Loading a dump costs one round trip per statement."""
INSERT_CHARACTERS: Final = 1 << 20
"""Target length of an INSERT statement in characters. The value is a quarter of the maximum length
that a node accepts."""
TRANSACTION_CHARACTERS: Final = 8 << 20
"""Number of characters after which the dump commits and starts a new transaction."""
_SCHEMA: Final = (
    "SELECT type, name, tbl_name, sql FROM sqlite_schema "
    "WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' "
    "AND tbl_name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND name NOT IN "
    "(SELECT name FROM pragma_table_list WHERE schema = 'main' AND type = 'shadow') ORDER BY rowid"
)
_CONTENTLESS: Final = re.compile(
    r"""\s*CREATE\s+VIRTUAL\b.*\bcontent\s*=\s*(?:''|"")""", re.IGNORECASE | re.DOTALL
)
"""A pattern that matches the definition of a contentless full-text table. Such a table stores an
index of the text, but not the text itself."""
_READ_ONLY: Final = re.compile(
    r"\s*CREATE\s+VIRTUAL\b.*\bUSING\s+fts5vocab\b",
    re.IGNORECASE | re.DOTALL,
)
"""A pattern that matches the definition of a read-only virtual table, which has no rows of its
own to dump."""
_HAS_HIDDEN_ROWID: Final = (
    "SELECT NOT wr AND (NOT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1) WHERE pk)"
    " OR EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'))"
    " FROM pragma_table_list(?1) WHERE schema = 'main'"
)
"""A query that returns 1 if a table has a rowid but no column that is an alias for the rowid."""


def dump(
    connection: Connection, patterns: Sequence[str], warn: Callable[[str], None]
) -> Iterator[str]:
    """Yield SQL that recreates the tables named in `patterns`, or all tables, with their rows.

    `warn` is called with a message for any data that the SQL cannot restore.
    """
    owns_transaction = not connection.in_transaction
    if owns_transaction:
        connection.execute("BEGIN")
    try:
        entries = connection.execute(_SCHEMA).fetchall()
        if patterns:
            requested = {name.casefold() for name in patterns}
            entries = [entry for entry in entries if entry[2].casefold() in requested]
            if missing := requested - {entry[2].casefold() for entry in entries}:
                raise CommandError(f"no such table: {min(missing)}")
        tables = [(name, sql) for kind, name, _, sql in entries if kind == "table"]
        yield "PRAGMA foreign_keys=OFF;\nBEGIN;\n"
        characters = 0
        for table, sql in tables:
            yield terminated(sql)
            if _READ_ONLY.match(sql):
                continue
            if _CONTENTLESS.match(sql):
                warn(
                    f"{table} is a contentless full-text table, so the dump contains none of its "
                    "rows; repopulate it, or use .backup to keep its index"
                )
                continue
            for rows in _rows(connection, table):
                if len(rows) > MAX_STATEMENT_CHARACTERS:
                    warn(
                        f"{table} has a row that exceeds the maximum statement length, so this "
                        "dump cannot be loaded into raftsql; use .backup instead"
                    )
                characters += len(rows)
                if characters > TRANSACTION_CHARACTERS:
                    yield "COMMIT;\nBEGIN;\n"
                    characters = len(rows)
                yield rows
        yield from _sequences(connection, [table for table, _ in tables])
        for kind in ("index", "view", "trigger"):
            yield from (terminated(entry[3]) for entry in entries if entry[0] == kind)
        yield "COMMIT;\nPRAGMA foreign_keys=ON;\n"
    finally:
        if owns_transaction:
            connection.rollback()


def _rows(connection: Connection, table: str) -> Iterator[str]:
    columns, name = (
        [quote_name(column) for column in _columns(connection, table)],
        quote_name(table),
    )
    prefix = f"INSERT INTO {name}({','.join(columns)}) VALUES\n"
    batch: list[str] = []
    characters = 0
    for row in exact_rows(connection.execute, name, columns, OperationalError):
        values = _values(map(literal, row))
        if len(batch) == MAX_INSERT_ROWS or (
            batch and characters + len(values) > INSERT_CHARACTERS
        ):
            yield prefix + ",\n".join(batch) + ";\n"
            batch, characters = [], 0
        batch.append(values)
        characters += len(values)
    if batch:
        yield prefix + ",\n".join(batch) + ";\n"


def _columns(connection: Connection, table: str) -> list[str]:
    """Return the writable columns of a table.

    The list starts with the rowid unless a column is an alias for the rowid.
    """
    rows = connection.execute(
        "SELECT name, hidden FROM pragma_table_xinfo(?) ORDER BY cid", (table,)
    ).fetchall()
    columns = [column for column, hidden in rows if not hidden]
    if connection.execute(_HAS_HIDDEN_ROWID, (table,)).fetchall() != [(1,)]:
        return columns
    taken = {column.lower() for column, _ in rows}
    return [alias for alias in ("rowid", "_rowid_", "oid") if alias not in taken][:1] + columns


def _values(literals: Iterable[str]) -> str:
    return f"({','.join(literals)})"


def _sequences(connection: Connection, tables: list[str]) -> Iterator[str]:
    """Yield SQL that restores the AUTOINCREMENT counters, so that no rowid is reused."""
    cursor = connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'sqlite_sequence'")
    if not cursor.fetchall():
        return
    for table, sequence in connection.execute("SELECT name, seq FROM sqlite_sequence").fetchall():
        if table in tables:
            yield f"DELETE FROM sqlite_sequence WHERE name = {literal(table)};\n"
            yield f"INSERT INTO sqlite_sequence(name,seq) VALUES({literal(table)},{sequence});\n"
