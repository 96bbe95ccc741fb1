"""Tests of backups and of the `verify` report, without a network."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from raftsql.backup import backups as backup_service
from raftsql.backup.backups import (
    BackupError,
    Backups,
    NodeChecksum,
    comparison_report,
    repair_report,
)
from raftsql.engine.files import snapshot
from raftsql.engine.files.checksum import Checksum, TableChecksum
from raftsql.replica.database import Comparison
from raftsql_common.backup_label import BackupOrigin
from tests.support.admin_cluster import query_file
from tests.support.running_replica import RunningReplica, running
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
async def solo(tmp_path: Path) -> AsyncIterator[RunningReplica]:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        await solo.sql(
            "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n "
            "WHERE i < 3000) SELECT randomblob(1000) FROM n"
        )
        yield solo


def copies(solo: RunningReplica) -> list[Path]:
    return list(solo.replica_loop.stores.datadir.directory.glob("backup-*"))


async def until_copies_removed(solo: RunningReplica) -> None:
    await until(lambda: not copies(solo))


async def test_streams_file_followed_by_its_digest(solo: RunningReplica, tmp_path: Path) -> None:
    parts = [part async for part in Backups(solo.database).stream(BackupOrigin(), stale=False)]
    content = b"".join(part.data for part in parts)
    digest = blake3()
    digest.update(content)
    assert parts[-1].digest == digest.digest()
    assert parts[-1].size_bytes == len(content)
    assert parts[-1].index == solo.replica_loop.node.log.applied
    assert max(len(part.data) for part in parts) <= 1 << 20
    assert all(part.size_bytes == len(content) for part in parts if part.data)
    path = tmp_path / "b.db"
    path.write_bytes(content)
    assert query_file(path, "SELECT count(*) FROM t") == [(3000,)]
    await until_copies_removed(solo)


async def test_abandoned_backup_releases_its_resources(solo: RunningReplica) -> None:
    backups = Backups(solo.database)
    stream = backups.stream(BackupOrigin(), stale=True)
    assert await anext(stream)
    await stream.aclose()
    await until_copies_removed(solo)
    await asyncio.to_thread(solo.replica_loop.installer.jobs.close)
    solo.replica_loop.installer.jobs.open()


async def test_replacing_database_cancels_backup(
    solo: RunningReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_service, "PROGRESS_SECONDS", 0.01)
    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 0)  # The copy never finishes.
    stream = Backups(solo.database).stream(BackupOrigin(), stale=True)
    assert (await anext(stream)).copied_percent < 100
    closing = asyncio.to_thread(solo.replica_loop.installer.jobs.close)
    with pytest.raises(BackupError, match="replaced"):
        await asyncio.gather(closing, _drain(stream))
    await until_copies_removed(solo)
    solo.replica_loop.installer.jobs.open()


async def _drain(stream: Any) -> None:
    async for _ in stream:
        pass


async def test_limits_concurrent_backups(solo: RunningReplica) -> None:
    backups = Backups(solo.database)
    streams = [
        backups.stream(BackupOrigin(), stale=True) for _ in range(backup_service.MAX_BACKUPS)
    ]
    for stream in streams:
        await anext(stream)
    with pytest.raises(BackupError, match="too many backups"):
        await anext(backups.stream(BackupOrigin(), stale=True))
    for stream in streams:
        await stream.aclose()
    assert await anext(backups.stream(BackupOrigin(), stale=True))


async def test_cancels_backups_that_are_not_read(
    solo: RunningReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_service, "STALL_SECONDS", 0.01)
    backups = Backups(solo.database)
    streams = [
        backups.stream(BackupOrigin(), stale=True) for _ in range(backup_service.MAX_BACKUPS)
    ]
    for stream in streams:
        await anext(stream)
    await asyncio.sleep(0.02)  # Timers fire in the order of their deadlines.
    await _drain(backups.stream(BackupOrigin(), stale=True))
    for stream in streams:
        with pytest.raises(BackupError, match="read nothing"):
            await anext(stream)
    await until_copies_removed(solo)


async def test_removes_leftover_copies_at_startup(solo: RunningReplica) -> None:
    leftover = solo.replica_loop.stores.datadir.directory / "backup-7.copy"
    leftover.write_bytes(b"half a copy")
    Backups(solo.database)
    assert copies(solo) == []


def checksum_with(schema: bytes = b"s", **tables: int) -> Checksum:
    return Checksum(schema, {name: TableChecksum(n, bytes([n])) for name, n in tables.items()})


def node_checksums(*checksums: Checksum | None) -> list[NodeChecksum]:
    return [
        NodeChecksum(node, f"h:{node}", checksum, "" if checksum else "gone")
        for node, checksum in enumerate(checksums, 1)
    ]


def test_equal_nodes_have_no_differences() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=1), checksum_with(t=1)),
        voters=[1, 2, 3],
        leader=1,
    )
    assert report["equal"]
    assert report["complete"]
    assert report["differences"] == []


def test_reports_minority_even_if_it_is_the_leader() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=2, u=1), checksum_with(t=1, u=1), checksum_with(t=1, u=1)),
        voters=[1, 2, 3],
        leader=1,
    )
    assert report["differences"] == [{"table": "t", "nodes": [1]}]
    assert report["majority"]


def test_leader_is_reference_without_majority() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=2)), voters=[1, 2], leader=2
    )
    assert report["differences"] == [{"table": "t", "nodes": [1]}]
    assert not report["majority"]


def test_learners_do_not_count_toward_majority() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=2), checksum_with(t=2)),
        voters=[1],
        leader=1,
    )
    assert report["differences"] == [{"table": "t", "nodes": [2, 3]}]
    assert report["majority"]


def test_learner_does_not_break_tie_between_voters() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=2), checksum_with(t=2)),
        voters=[1, 2],
        leader=1,
    )
    assert not report["majority"]


def test_reports_missing_table_and_different_schema() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=1), checksum_with(b"z", t=1, x=1)),
        voters=[1, 2, 3],
        leader=1,
    )
    assert report["differences"] == [
        {"table": None, "nodes": [3]},
        {"table": "x", "nodes": [3]},
    ]


def test_unreachable_node_makes_report_incomplete_but_equal() -> None:
    report = comparison_report(
        node_checksums(checksum_with(t=1), checksum_with(t=1), None), voters=[1, 2, 3], leader=1
    )
    assert report["equal"]
    assert not report["complete"]
    assert report["nodes"][2]["problem"] == "gone"


def test_corrupted_node_makes_report_unequal() -> None:
    report = comparison_report(
        [
            *node_checksums(checksum_with(t=1), checksum_with(t=1)),
            NodeChecksum(3, "h:3", None, "corrupted", corrupted=True),
        ],
        voters=[1, 2, 3],
        leader=1,
    )
    assert report["corrupted"] == [3]
    assert not report["equal"]
    assert report["differences"] == []


@pytest.mark.parametrize(
    ("intact", "expected"), [(2, Comparison(7, [1, 2], [3])), (1, None), (0, None)]
)
def test_only_an_intact_majority_repairs_corrupted_nodes(
    intact: int, expected: Comparison | None
) -> None:
    checksums = node_checksums(*[checksum_with(t=1)] * intact)
    for node in range(intact + 1, 4):
        checksums.append(NodeChecksum(node, f"h:{node}", None, "malformed", corrupted=True))
    comparison = comparison_report(checksums, voters=[1, 2, 3], leader=3)
    assert not comparison["equal"]
    assert repair_report(7, checksums, comparison) == expected


@pytest.mark.parametrize(
    ("rows", "copies", "expected"),
    [
        ([2, 1, 2], [3], None),
        ([2, 1, 1], [2, 3], None),
        ([2, None, 2], [3], None),
        ([1, 1, 2], [3], Comparison(7, [1, 2], [3])),
        ([1, 1, 1], [2, 3], Comparison(7, [1, 2, 3], [])),
        ([1, 1, 1, 1, None], [4], Comparison(7, [1, 2, 3, 4], [])),
        ([1, 1], [2], Comparison(7, [1, 2], [])),
    ],
    ids=["outvotes", "two copies", "voter down", "outvoted", "unanimous", "confirmed", "two nodes"],
)
def test_copy_has_no_vote_unless_all_voters_agree(
    rows: list[int | None], copies: list[int], expected: Comparison | None
) -> None:
    checksums = node_checksums(*(checksum_with(t=n) if n else None for n in rows))
    voters = [member.node for member in checksums]
    comparison = comparison_report(checksums, voters=voters, leader=1, copies=copies)
    assert repair_report(7, checksums, comparison) == expected


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([1, 1], Comparison(7, [2, 3], [1])),
        ([1, 2], None),
        ([1, 1, 1, None], None),
        ([1, 1, 1, 2], None),
        ([1], None),
        ([], None),
    ],
    ids=["agree", "differ", "voter down", "one differs", "two nodes", "one node"],
)
def test_copies_repair_corrupted_voter_if_all_others_agree(
    rows: list[int | None], expected: Comparison | None
) -> None:
    checksums = node_checksums(None, *(checksum_with(t=n) if n else None for n in rows))
    checksums[0] = checksums[0]._replace(corrupted=True)
    voters = [member.node for member in checksums]
    comparison = comparison_report(checksums, voters=voters, leader=1, copies=voters[1:])
    assert repair_report(7, checksums, comparison) == expected


def test_copies_do_not_outvote_learner() -> None:
    checksums = node_checksums(*[checksum_with(t=2)] * 3, checksum_with(t=1))
    assert not comparison_report(checksums, voters=[1, 2, 3], leader=1, copies=[2, 3])["majority"]


def test_report_is_empty_if_no_node_responds() -> None:
    report = comparison_report(node_checksums(None, None), voters=[1, 2], leader=1)
    assert not report["complete"]
    assert not report["majority"]
    assert report["tables"] == {}
