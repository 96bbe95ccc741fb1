"""Copies the database to a single consistent file while writes continue.

SQLite's backup API copies the pages within one read transaction, so the copy reflects the state at
the start of the transaction. The copy has no WAL. The copy includes the system tables, and
therefore the log position, the membership and the sessions.
"""

import os
import struct
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import BinaryIO, Final

import apsw

from raftsql.engine.errors import DatabaseCorrupted, is_checksum_failure
from raftsql.engine.files.read_ahead import READ_AHEAD
from raftsql.engine.functions.registry import add_functions
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import SnapshotMeta
from raftsql.util.shortages import with_descriptor
from raftsql_common import platform
from raftsql_common.file_header import CHECKSUM_BYTES, SQLITE_FILE, has_checksums, page_size

LOCK_BYTE: Final = 1 << 30
"""The offset of SQLite's lock bytes. SQLite never stores data in the page at this offset."""

PAGES_PER_STEP: Final = 1_000
"""The number of pages to copy between progress reports: 4 MB, which takes about 3 ms."""


def copy(
    path: Path,
    target: Path,
    disk: Disk,
    on_progress: Callable[[int], None] = lambda percent: None,
    *,
    vfs: str = "",
) -> SnapshotMeta:
    """Copy a database to `target`, a new file, and return its position and membership.

    `on_progress` is called with a percentage between steps, and may raise an exception to stop the
    copy. After any error, the partial file is removed. The file is synced only at the end, so the
    caller of a large copy should also sync it between steps.

    Raises:
        DatabaseCorrupted: A page of the source has failed its checksum.
        OSError: The copy failed, for example because the disk is full.
    """
    assert not target.exists(), f"{target} already exists"
    try:
        with ExitStack() as opened:
            source = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
            opened.callback(source.close, True)
            source.execute("BEGIN")
            meta = meta_of(source)
            destination = apsw.Connection(str(target))
            opened.callback(destination.close)
            # An incomplete copy need not survive a crash.
            destination.execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            _enable_checksums(source, destination)
            backup = destination.backup("main", source, "main")
            opened.callback(backup.close, True)
            while not backup.step(PAGES_PER_STEP):
                on_progress(100 * (backup.page_count - backup.remaining) // backup.page_count)
        detach_wal(target)
        disk.sync_file(target)
        disk.sync_directory(target.parent)
    except BaseException as error:
        target.unlink(missing_ok=True)
        if isinstance(error, apsw.Error) and is_checksum_failure(error):
            raise DatabaseCorrupted(path, error) from error
        if isinstance(error, apsw.Error | OSError):
            kind = type(error) if isinstance(error, OSError) else OSError
            raise kind(f"cannot copy the database: {error}") from error
        raise
    return meta


def _enable_checksums(source: apsw.Connection, destination: apsw.Connection) -> None:
    """Enable page checksums before the first page is written.

    The VFS enables checksums when page 1 is written, but a copy may write page 1 last. If the
    source's pages have no reserved bytes, checksums stay disabled, because they would overwrite row
    data.
    """
    if source.reserve_bytes("main") == CHECKSUM_BYTES:
        destination.pragma("page_size", source.pragma("page_size"))
        destination.reserve_bytes("main", CHECKSUM_BYTES)
        destination.execute("CREATE TABLE first(page); DROP TABLE first")


def meta_of(connection: apsw.Connection) -> SnapshotMeta:
    """Return the log position and the membership in the connection's read view."""
    last, _ = system_tables.position(connection)
    return SnapshotMeta(last, system_tables.get_fact(connection, system_tables.MEMBERSHIP) or b"")


_FILE_FORMAT_AT: Final = slice(18, 20)

_ROLLBACK_FORMAT: Final = b"\x01\x01"


def has_snapshot_format(header: bytes) -> bool:
    """Return whether a file has the format of a snapshot: page checksums, and no WAL."""
    return has_checksums(header) and header[_FILE_FORMAT_AT] == _ROLLBACK_FORMAT


def detach_wal(path: Path) -> None:
    """Switch a closed file from WAL mode to a rollback journal.

    SQLite cannot open a file in WAL mode if its directory is read-only.
    """
    with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)) as connection:
        connection.execute("PRAGMA fullfsync = ON; PRAGMA journal_mode = DELETE")


def open_immutable(path: Path, *, reads_ahead: bool = False) -> apsw.Connection:
    """Open a file that is not being written to, without creating files beside it.

    Pass `reads_ahead` for an integrity check, whose order of pages defeats the kernel's read-ahead.
    """
    # A VFS in Python would report a symbolic link as an error.
    uri = f"{path.resolve().as_uri()}?immutable=1"
    vfs = READ_AHEAD.name if reads_ahead else None
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    return add_functions(apsw.Connection(uri, flags=flags, vfs=vfs))


# SQLite reads pages beyond the end of a file as zeros and does not verify their checksums, so a
# truncated file would lose rows silently. The following checks detect that. A file may be shorter
# than its page count only if the missing pages are in the WAL.

_WAL_HEADER: Final = struct.Struct(">16x8s8x")
"""The layout of the WAL header. Only the salts are unpacked. Every valid frame contains the same
salts."""

_FRAME_HEADER: Final = struct.Struct(">I4x8s8x")
"""A WAL frame header. Only the page number and the salts are unpacked."""


def check_last_page(path: Path) -> None:
    """Raise DatabaseCorrupted if the file ends in the middle of a page.

    A crash can leave a partial page, but in that case a WAL or rollback journal exists from which
    SQLite recovers the page.
    """
    journals = [path.with_name(path.name + suffix) for suffix in ("-wal", "-journal")]
    if not path.exists() or any(
        journal.exists() and journal.stat().st_size for journal in journals
    ):
        return
    size = path.stat().st_size
    with path.open("rb") as file:
        header = file.read(18)
    page = page_size(header) if header.startswith(SQLITE_FILE) else 0
    if page and size % page:  # SQLite detects an invalid header itself.
        error = ValueError(
            f"the file is truncated: {size} bytes is not a multiple of the page size {page}"
        )
        raise DatabaseCorrupted(path, error)


def check_all_pages(connection: apsw.Connection, path: Path) -> None:
    """Raise DatabaseCorrupted if a page is in neither the database file nor the WAL."""
    size = path.stat().st_size
    page, count = (int(connection.pragma(name)) for name in ("page_size", "page_count"))
    beyond = set(range(size // page + 1, count + 1)) - {LOCK_BYTE // page + 1}
    if beyond and (missing := beyond - _pages_in_wal(path, page)):
        error = ValueError(
            f"the file is truncated at {size} bytes: {len(missing)} of {count} pages are missing"
        )
        raise DatabaseCorrupted(path, error)


def _pages_in_wal(path: Path, page: int) -> set[int]:
    """Return the numbers of the pages in the WAL. Only the frame headers are read."""
    wal = path.with_name(path.name + "-wal")
    pages: set[int] = set()
    with wal.open("rb") as file:
        (salts,) = _WAL_HEADER.unpack(os.pread(file.fileno(), _WAL_HEADER.size, 0))
        last = wal.stat().st_size - _FRAME_HEADER.size - page
        for offset in range(_WAL_HEADER.size, last + 1, _FRAME_HEADER.size + page):
            header = os.pread(file.fileno(), _FRAME_HEADER.size, offset)
            number, salt = _FRAME_HEADER.unpack(header)
            if salt != salts:  # The remaining frames are left over from before the last reset.
                break
            pages.add(number)
    return pages


# File operations are in one class, so that tests can inject faults. A rename or removal is durable
# once the directory is synced. A file's content is durable once the file is synced.


class Disk:
    """The operating system's file operations."""

    def sync_file(self, path: Path) -> None:
        """Sync a file.

        Never call this method on an open database file. Closing a second descriptor would release
        SQLite's POSIX locks on the file. Syncing a WAL is safe, because SQLite holds no locks on
        the WAL file.
        """
        with with_descriptor(lambda: path.open("r+b")) as file:
            self.sync_open_file(file)

    def sync_open_file(self, file: BinaryIO) -> None:
        """Sync a file without using another descriptor."""
        platform.sync_data(file.fileno())

    def sync_directory(self, path: Path) -> None:
        descriptor = with_descriptor(os.open, path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            platform.sync(descriptor)
        finally:
            os.close(descriptor)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file atomically, replacing the target."""
        os.replace(source, target)

    def remove(self, path: Path) -> None:
        """Remove a file if it exists."""
        path.unlink(missing_ok=True)
