"""A VFS that gives SQLite the time of a log entry, and leaves the files to a native VFS.

APSW holds the GIL during every file operation of a Python VFS, even an inherited one. A write that
waits for the disk, or the deletion of a large temporary file, would then stop the event loop and
cause an election. APSW has no option to inherit the base's files directly, so this module sets
`xOpen` in the VFS's C structure. SQLite documents that structure, and never changes its layout.
"""

import ctypes
from contextlib import closing
from ctypes import c_int, c_void_p
from typing import Final

import apsw

from raftsql.engine.functions.system_clock import UNIX_EPOCH_JULIAN_MS
from raftsql.util.shortages import check_descriptor, with_descriptor

_Open: Final = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_int, c_void_p)


class _Structure(ctypes.Structure):
    """The first fields of SQLite's `sqlite3_vfs`."""

    _fields_ = (
        ("iVersion", c_int),
        ("szOsFile", c_int),
        ("mxPathname", c_int),
        ("pNext", c_void_p),
        ("zName", c_void_p),
        ("pAppData", c_void_p),
        ("xOpen", _Open),
    )


def _structure_of(name: str) -> _Structure:
    address = c_void_p()
    with closing(apsw.Connection(":memory:", vfs=name or None)) as connection:
        connection.file_control("main", apsw.SQLITE_FCNTL_VFS_POINTER, ctypes.addressof(address))
    assert address.value is not None, "every database has a VFS"
    return _Structure.from_address(address.value)


class ClockVFS(apsw.VFS):
    """A VFS that reports `clock_ms` as the current time, and delegates everything else.

    APSW doesn't recognize the changed structure as its own, so a connection holds no reference to
    this object. The caller must keep one until the connection is closed.
    """

    def __init__(self, base: str) -> None:
        self.vfs_name = f"raftsql-{id(self):x}"
        self.clock_ms = 0
        super().__init__(self.vfs_name, base)
        own, inherited = _structure_of(self.vfs_name), _structure_of(base)

        def open_once(*arguments: int | None) -> int:
            code = int(inherited.xOpen(ctypes.addressof(inherited), *arguments))
            if code == apsw.SQLITE_CANTOPEN:
                check_descriptor()
            return code

        def open_file(_: int, name: int | None, file: int, flags: int, out: int | None) -> int:
            try:
                return with_descriptor(open_once, name, file, flags, out)
            except BaseException:  # ctypes would return an arbitrary result code.
                return apsw.SQLITE_CANTOPEN

        self._open_file = _Open(open_file)  # The structure doesn't keep the callback alive.
        own.szOsFile = inherited.szOsFile
        own.xOpen = self._open_file

    def xCurrentTimeInt64(self) -> int:
        return UNIX_EPOCH_JULIAN_MS + self.clock_ms
