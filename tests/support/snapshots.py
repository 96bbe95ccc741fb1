"""Helpers that create and validate snapshot and backup files."""

import struct
from pathlib import Path

from blake3 import blake3

from raftsql.engine.files.backup import remove_internals
from raftsql.engine.files.snapshot import Disk, copy, meta_of, open_immutable
from raftsql.raft.messages import Position, SnapshotMeta
from raftsql_common.file_header import CHECKSUM_BYTES


def take_snapshot(path: Path, target: Path, disk: Disk, *, vfs: str = "") -> SnapshotMeta:
    return copy(path, target, disk, vfs=vfs)


def take_backup(path: Path, target: Path, disk: Disk) -> Position:
    meta = take_snapshot(path, target, disk)
    remove_internals(target)
    return meta.last


def digest(path: Path) -> bytes:
    """Return the digest that nodes use to identify a file."""
    return blake3(path.read_bytes()).digest()


def validate_snapshot(path: Path) -> SnapshotMeta:
    """Assert that a snapshot passes SQLite's quick_check, and return its metadata."""
    connection = open_immutable(path)
    try:
        assert connection.execute("PRAGMA quick_check(1)").fetchall() == [("ok",)]
        return meta_of(connection)
    finally:
        connection.close()


def page_checksum(page: bytes | bytearray) -> bytes:
    """Compute a page's checksum with the algorithm of SQLite's checksum VFS."""
    one = two = 0
    words = struct.iter_unpack("<II", page[:-CHECKSUM_BYTES])
    for first, second in words:
        one = (one + first + two) & 0xFFFF_FFFF
        two = (two + second + one) & 0xFFFF_FFFF
    return struct.pack("<II", one, two)
