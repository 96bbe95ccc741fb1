"""Commands that are logged before they are executed: VACUUM and session commands."""

from pathlib import Path

import apsw

from raftsql.engine.apply import NOT_APPLIED
from raftsql.engine.errors import MALFORMED
from raftsql.engine.transactions.ordinary import DONE
from raftsql.engine.writes.writer import Writer
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import decode_result
from tests.support.engine import Harness


def test_reconnect_opens_new_connection_before_closing_old(tmp_path: Path) -> None:
    vfs = RecordingVFS()
    writer = Writer(tmp_path / "a.db", vfs.vfs_name)
    writer.reconnect()
    # With no connection open, the next one would have to recover the WAL and could block readers.
    assert vfs.events == ["open", "open", "close"]
    writer.close()


class RecordingVFS(apsw.VFS):
    """A VFS that records when the database file is opened and closed."""

    def __init__(self) -> None:
        self.vfs_name, self.events = "recording", list[str]()
        super().__init__(self.vfs_name, "cksmvfs")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        if not flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return apsw.VFSFile("cksmvfs", name, flags)
        self.events.append("open")
        return RecordingFile(self.events, name, flags)


class RecordingFile(apsw.VFSFile):
    def __init__(
        self, events: list[str], name: str | apsw.URIFilename | None, flags: list[int]
    ) -> None:
        self._events = events
        super().__init__("cksmvfs", name, flags)

    def xClose(self) -> None:
        self._events.append("close")
        super().xClose()


def open_session(harness: Harness) -> int:
    return int(harness.apply(harness.log.open_session(b"a client")).session)


def test_query_outcome_prevents_later_write(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    header = {"session": open_session(harness), "sequence": 1}
    outcome = harness.apply(harness.log.append(CommandKind.QUERY_OUTCOME, None, **header))
    assert outcome == decode_result(NOT_APPLIED)
    assert harness.sql("INSERT INTO t VALUES (1)", **header) == outcome
    assert harness.rows("SELECT a FROM t") == []


def test_vacuum_advances_position(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    assert harness.sql("VACUUM") == decode_result(DONE)
    assert harness.machine.applied.index == 2


def test_same_nonce_returns_same_session(harness: Harness) -> None:
    assert open_session(harness) == open_session(harness)


def test_malformed_body_fails_command(harness: Harness) -> None:
    assert harness.apply(harness.log.append(CommandKind.OPEN_SESSION, 3.5)) == MALFORMED
