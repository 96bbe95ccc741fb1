"""Reads and checks the header of a SQLite database file."""

from typing import Final

SQLITE_FILE: Final = b"SQLite format 3\0"
"""The first bytes of a database file."""

FILE_HEADER_BYTES: Final = 100
"""The size of SQLite's database file header."""

CHECKSUM_BYTES: Final = 8
"""The size in bytes of the checksum at the end of every page. SQLite verifies it on each read."""


def has_checksums(header: bytes) -> bool:
    """Return whether a database reserves room for a checksum in each page, as raftsql's do."""
    return header.startswith(SQLITE_FILE) and header[20:21] == bytes([CHECKSUM_BYTES])


def page_size(header: bytes) -> int:
    """Return the page size, read from the beginning of a database file."""
    size = int.from_bytes(header[16:18], "big")
    return 65_536 if size == 1 else size


def database_bytes(header: bytes) -> int | None:
    """Return the size of all pages, or None if the header doesn't record it."""
    # Old versions of SQLite do not update the page count. It is valid only if the change counter
    # (offset 24) equals the version-valid-for number (offset 92).
    if not header.startswith(SQLITE_FILE) or header[24:28] != header[92:96]:
        return None
    return int.from_bytes(header[28:32], "big") * page_size(header) or None


def header_problem(header: bytes, size: int | None = None) -> str:
    """Check a file's header, and its size if known. Return the problem, or "" if there is none."""
    if len(header) < FILE_HEADER_BYTES or not header.startswith(SQLITE_FILE):
        return "not an SQLite database"
    page = page_size(header)
    if page < 512 or page & (page - 1):
        return f"invalid page size in the header: {page} bytes"
    if size is not None and size % page:
        return "the file is truncated: it ends in the middle of a page"
    if size is not None and size < (expected := database_bytes(header) or 0):
        return f"the file is truncated: it has {size // page} of {expected // page} pages"
    return ""
