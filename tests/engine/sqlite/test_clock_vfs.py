"""The writer's VFS pins the clock, and keeps file operations out of Python."""

from contextlib import closing
from pathlib import Path

import apsw
import pytest

from raftsql.engine.sqlite.connection import ConnectionKind, open_connection, open_writer


def test_writer_uses_native_files(tmp_path: Path) -> None:
    """A file of a Python VFS holds the GIL while it waits for the disk."""
    writer, pinned, _ = open_writer(tmp_path / "db")
    with closing(writer), closing(open_connection(tmp_path / "db", ConnectionKind.READER)) as plain:
        assert writer.vfsname("main") == plain.vfsname("main")
        pinned.set(86_400_000, seed=0)
        assert writer.execute("SELECT CURRENT_DATE").get == "1970-01-02"


def test_reports_file_that_cannot_be_opened(tmp_path: Path) -> None:
    with pytest.raises(apsw.CantOpenError):
        open_writer(tmp_path / "missing" / "db")


def test_failed_connection_does_not_outlive_its_vfs(tmp_path: Path) -> None:
    (tmp_path / "db").write_bytes(b"not a database" * 100)
    before = apsw.connections()
    with pytest.raises(apsw.NotADBError) as caught:
        open_writer(tmp_path / "db")
    assert caught.traceback, "the traceback refers to the connection"
    assert [each for each in apsw.connections() if each not in before] == []
