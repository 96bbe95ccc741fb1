"""A failed disk read causes an error, and never a wrong result."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.queries.reader import RowPage
from raftsql.sql.commands import CommandKind
from tests.engine.faulty_disk import FaultyDisk
from tests.support.engine import Log
from tests.support.marks import sample
from tests.support.readers import Readers, Rejected
from tests.support.snapshots import take_snapshot, validate_snapshot

QUERY = "SELECT count(*), total(length(b)), total(c), group_concat(substr(b, 1, 8)) FROM t"


def history() -> Log:
    """Return a log that fills table, overflow and index pages, and stores session results."""
    log = Log()
    log.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c DEFAULT (random()))")
    log.open_session(b"client")
    for number in range(3, 40):
        text = f"row {number} " + "x" * (200 * number)
        log.sql("INSERT INTO t(b) VALUES (?)", [text], session=2, sequence=number)
    log.append(CommandKind.QUERY_OUTCOME, None, session=2, sequence=REPEATED + 1)
    return log


CHECKPOINTED, IN_WAL = 20, 30
"""Entries up to index CHECKPOINTED are in the database file, and later entries up to IN_WAL are in
the WAL. The tests apply the remaining entries.
"""
REPEATED = IN_WAL - 5
LOG = history()
ENTRIES = LOG.entries
"""The log entries to apply.

The last entry queries the outcome of an earlier write, which forces a read from disk.
"""
EXPECTED_RESULTS: list[bytes | None] = []


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory whose data is split between the database file and the WAL."""
    directory = tmp_path_factory.mktemp("node")
    machine = StateMachine.open(directory / "a.db")
    machine.apply(LOG.entries[:CHECKPOINTED])
    machine.statements.execute_internal("PRAGMA wal_checkpoint(TRUNCATE)")
    machine.apply(LOG.entries[CHECKPOINTED:IN_WAL])
    machine.close()
    other = StateMachine.open(tmp_path_factory.mktemp("other") / "a.db")
    EXPECTED_RESULTS[:] = other.apply(ENTRIES)
    other.close()
    assert EXPECTED_RESULTS[-1] == EXPECTED_RESULTS[REPEATED], "the stored result is returned"
    return directory


def start(path: Path, vfs: str) -> Any:
    machine = StateMachine.open(path, vfs=vfs)
    try:
        return machine.applied, machine.clock_ms, machine.sessions.contents()
    finally:
        machine.close()


def apply(path: Path, vfs: str) -> Any:
    """Apply the log, check the result of each new entry, and return the checksum."""
    machine = StateMachine.open(path, vfs=vfs)
    try:
        for result, expected in zip(machine.apply(ENTRIES), EXPECTED_RESULTS, strict=True):
            assert result in (None, expected)
    finally:
        machine.close()
    return checksum(path, "")


def query(path: Path, vfs: str) -> Any:
    readers = Readers(path, vfs=vfs)
    try:
        page = readers.read(QUERY)
        return page.rows if isinstance(page, RowPage) else OSError(page.message)
    finally:
        readers.close()


def checksum(path: Path, vfs: str) -> Any:
    return checksum_file(path, cluster=True, vfs=vfs).total


def copy(path: Path, vfs: str) -> Any:
    target = path.with_name("copy")
    take_snapshot(path, target, Disk(), vfs=vfs)
    validate_snapshot(target)
    return checksum(target, "")


OPERATIONS: dict[str, Callable[[Path, str], Any]] = {
    "start": start,
    "apply": apply,
    "query": query,
    "checksum": checksum,
    "copy": copy,
}


def outcome(perform: Callable[[Path, str], Any], path: Path, vfs: str) -> Any:
    """Return the result of an operation, or the error that a failed read caused."""
    try:
        return perform(path, vfs)
    except (StateMachineStopped, Rejected, OSError, apsw.Error) as error:
        return error


FAULTS = {"EIO": apsw.IOError, "ENOSPC": apsw.FullError, "corruption": apsw.CorruptError}


@pytest.mark.slow
@pytest.mark.parametrize("file", ["a.db", "a.db-wal"])
@pytest.mark.parametrize("operation", sample(OPERATIONS))
@pytest.mark.parametrize("fault", sample(FAULTS))
def test_failed_read_raises_error_or_is_harmless(
    tmp_path: Path, node: Path, fault: str, operation: str, file: str
) -> None:
    perform = OPERATIONS[operation]
    expected = perform(shutil.copytree(node, tmp_path / "healthy") / "a.db", "")
    number, stopped = 0, 0
    while True:
        number += 1
        path = shutil.copytree(node, tmp_path / f"run {number}") / "a.db"
        disk = FaultyDisk(fail_read_at=number, fail_reads_of=file, fail_with=FAULTS[fault])
        actual = outcome(perform, path, disk.name)
        if isinstance(actual, Exception):
            stopped += 1
            assert disk.failed, f"nothing failed, but {actual!r}"
            if operation in ("start", "apply"):
                assert isinstance(actual, StateMachineStopped), repr(actual)
                assert str(path) in str(actual)
        else:
            assert actual == expected
        path.with_name("copy").unlink(missing_ok=True)
        assert perform(path, "") == expected, f"read {number} left something behind"
        shutil.rmtree(path.parent)
        if not disk.failed:
            break
    assert stopped, "no failed read was noticed"
