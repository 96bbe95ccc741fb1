"""Tests of the checksum cache."""

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.files.background_jobs import (
    MAX_CACHED_CHECKSUMS,
    BackgroundJobs,
    Checksums,
    CorruptionFound,
    NoChecksum,
)
from raftsql.sql.commands import TABLES_ONLY
from tests.support.engine import Log


@pytest.fixture
def database(tmp_path: Path) -> Path:
    log = Log()
    log.sql("CREATE TABLE t(a)")
    machine = StateMachine.open(tmp_path / "database.db")
    machine.apply(log.entries)
    machine.close()
    return tmp_path / "database.db"


async def test_checksum_after_stop_is_rejected_without_blocking(database: Path) -> None:
    """A VERIFY entry that is applied during shutdown must not block the state machine or make it
    fail.
    """
    checksums = Checksums(BackgroundJobs(), Mock())
    checksums.stop()
    checksums.begin(database, 1)
    with pytest.raises(NoChecksum, match="shutting down"):
        await checksums.of(1)


async def test_oldest_checksums_are_discarded(database: Path) -> None:
    checksums = Checksums(BackgroundJobs(), Mock())
    checksums.begin(database, 1)
    assert (await checksums.of(1)).tables["t"].rows == 0
    for index in range(2, MAX_CACHED_CHECKSUMS + 2):
        checksums.begin(database, index)
    assert not checksums.has(1)
    with pytest.raises(NoChecksum):
        await checksums.of(1)
    checksums.stop()


async def test_failed_checksum_can_be_retried(database: Path) -> None:
    """A diverged node asks for its checksum at the same index until the computation succeeds."""
    jobs = BackgroundJobs()
    checksums = Checksums(jobs, Mock())
    jobs.cancel()
    checksums.begin(database, 1)
    with pytest.raises(NoChecksum):
        await checksums.of(1)
    jobs.open()
    checksums.begin(database, 1)
    assert (await checksums.of(1)).tables["t"].rows == 0
    checksums.stop()


def misplace_page(database: Path) -> None:
    with closing(open_connection(database, ConnectionKind.SERVICE)) as connection:
        connection.execute("INSERT INTO t VALUES (zeroblob(50000))")
        root = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 't'").get
        size = connection.pragma("page_size")
        connection.pragma("wal_checkpoint", "TRUNCATE")
    content = bytearray(database.read_bytes())
    content[(root - 1) * size : root * size] = content[-size:]  # The page's checksum is valid.
    database.write_bytes(content)


async def test_malformed_table_is_reported_but_starts_no_repair_by_itself(database: Path) -> None:
    misplace_page(database)
    checksums = Checksums(BackgroundJobs(), Mock())
    checksums.begin(database, 1)
    with pytest.raises(CorruptionFound, match="malformed"):
        await checksums.of(1)
    assert checksums.corruption is None
    checksums.stop()


@pytest.mark.parametrize(("body", "expected"), [(b"", [""]), (TABLES_ONLY, [])])
async def test_only_checksum_with_indexes_records_that_database_is_intact(
    database: Path, body: bytes, expected: list[str]
) -> None:
    recorded: list[str] = []
    checksums = Checksums(BackgroundJobs(), recorded.append)
    checksums.begin(database, 1, body)
    await checksums.of(1)
    assert recorded == expected
    checksums.stop()


async def test_older_checksum_does_not_clear_a_newer_finding(database: Path) -> None:
    recorded: list[str] = []
    checksums = Checksums(BackgroundJobs(), recorded.append)
    checksums.ended_index = 2
    checksums.begin(database, 1)
    await checksums.of(1)
    assert recorded == []
    checksums.stop()
