"""The label that says where a backup came from, so that it doesn't replace another database.

The label is one extra page after the database's last page. SQLite takes the size of a database from
its header, and ignores the rest of the file. The label therefore survives renaming, compression and
encryption, but no query can see it.
"""

from contextlib import suppress
from pathlib import Path
from typing import IO, Final

import msgspec

from raftsql_common.file_header import FILE_HEADER_BYTES, database_bytes, page_size
from raftsql_common.formats import format_problem

FORMAT: Final = 1
"""The version of backup files and their manifest."""

_PREFIX: Final = b"raftsql backup\n"

_DAMAGED: Final = (msgspec.DecodeError, UnicodeError, RecursionError)


class NewerBackup(Exception):
    """A backup has a format that this release can't read."""


class _Versioned(msgspec.Struct):
    """The only field that labels and manifests have in every format."""

    format: int


class BackupOrigin(msgspec.Struct, frozen=True):
    """Where and when a backup was taken. A field is empty if it is unknown."""

    cluster: str = ""
    database: str = ""
    time: str = ""


def add_label(path: Path, origin: BackupOrigin) -> None:
    """Label a closed database file."""
    remove_label(path)
    with path.open("a+b") as file:
        file.seek(0)
        size = page_size(file.read(FILE_HEADER_BYTES))
        label = msgspec.structs.asdict(origin) | {"format": FORMAT}
        file.write((_PREFIX + msgspec.json.encode(label)).ljust(size))


def check_format(document: bytes) -> None:
    """Raise NewerBackup if the JSON of a label or a manifest states a newer format."""
    with suppress(*_DAMAGED):
        found = msgspec.json.decode(document, type=_Versioned).format
        if problem := format_problem("the backup", found, FORMAT):
            raise NewerBackup(problem)


def read_label(file: IO[bytes]) -> BackupOrigin | None:
    """Return the origin of a newly opened file, or None if it has no readable label.

    Raises NewerBackup.
    """
    header = file.read(FILE_HEADER_BYTES)
    if (size := database_bytes(header)) is None:
        return None
    file.seek(size)
    page = file.read(page_size(header))
    if page.startswith(_PREFIX):
        label = page.removeprefix(_PREFIX)
        check_format(label)
        with suppress(*_DAMAGED):
            return msgspec.json.decode(label, type=BackupOrigin)
    return None


def remove_label(path: Path) -> None:
    """Cut off whatever follows the last page of a closed database that has no journal or WAL."""
    with path.open("r+b") as file:
        size = database_bytes(file.read(FILE_HEADER_BYTES))
        if size is not None and size < path.stat().st_size:
            file.truncate(size)
