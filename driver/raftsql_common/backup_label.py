"""The label that says where a backup came from, and that shows whether it has changed since.

The label is one extra page after the database's last page. SQLite takes the size of a database from
its header, and ignores the rest of the file. The label therefore survives renaming, compression and
encryption, but no query can see it.

The label ends with the BLAKE3 digest of all earlier bytes of the file. Page checksums can't replace
it, because a page of zeros, an old page and a page in the wrong place all have valid checksums.
"""

from contextlib import suppress
from pathlib import Path
from typing import IO, Final

import msgspec
from blake3 import blake3

from raftsql_common.file_header import FILE_HEADER_BYTES, database_bytes, has_checksums, page_size
from raftsql_common.formats import format_problem

FORMAT: Final = 1
"""The version of backup files and their manifest."""

DIGEST_BYTES: Final = 32

CHANGED_BACKUP: Final = (
    "a checksum does not match: the file is damaged, or another application has changed it since"
    " the backup. Use another copy, or `raftsql restore --changed` if the change was intended"
)

_PREFIX: Final = b"raftsql backup\n"

_READ_BYTES: Final = 1 << 20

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


def begin_label(path: Path, origin: BackupOrigin) -> None:
    """Label a closed database file, except for the digest, which the caller must append."""
    remove_label(path)
    with path.open("a+b") as file:
        file.seek(0)
        size = page_size(file.read(FILE_HEADER_BYTES))
        label = msgspec.structs.asdict(origin) | {"format": FORMAT}
        file.write((_PREFIX + msgspec.json.encode(label) + b"\n").ljust(size - DIGEST_BYTES))


def add_label(path: Path, origin: BackupOrigin) -> None:
    """Label a closed database file. This reads the whole file."""
    begin_label(path, origin)
    digest = blake3()
    with path.open("r+b") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
        file.write(digest.digest())


class DigestCheck:
    """Compares the last bytes of a file with the digest of the others."""

    def __init__(self) -> None:
        self._digest, self._last, self._offset = blake3(), b"", 0

    def update(self, data: bytes) -> None:
        """Take the next part of the file, so that `is_changed` need not read it."""
        self._offset += len(data)
        data = self._last + data
        self._digest.update(memoryview(data)[:-DIGEST_BYTES])
        self._last = data[-DIGEST_BYTES:]

    def is_changed(self, file: IO[bytes]) -> bool:
        """Return whether `file` is a backup that has changed. Raises NewerBackup."""
        file.seek(0)
        header = file.read(FILE_HEADER_BYTES)
        if read_label(file) is None:
            # A file with page checksums but no label is a backup that has lost its end.
            return has_checksums(header)
        file.seek(self._offset)
        while data := file.read(_READ_BYTES):
            self.update(data)
        return self._last != self._digest.digest()


def check_format(document: bytes) -> None:
    """Raise NewerBackup if the JSON of a label or a manifest states a newer format."""
    with suppress(*_DAMAGED):
        found = msgspec.json.decode(document, type=_Versioned).format
        if problem := format_problem("the backup", found, FORMAT):
            raise NewerBackup(problem)


def read_label(file: IO[bytes]) -> BackupOrigin | None:
    """Return the origin of a file, or None if it has no readable label. Raises NewerBackup."""
    file.seek(0)
    header = file.read(FILE_HEADER_BYTES)
    if (size := database_bytes(header)) is None:
        return None
    file.seek(size)
    page = file.read(page_size(header))
    if page.startswith(_PREFIX):
        label = page.split(b"\n")[1]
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
