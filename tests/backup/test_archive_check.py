"""The leader's periodic check of the archive, and the archive under wrong clocks."""

import os
import shutil
from time import monotonic
from unittest.mock import patch

import pytest

from raftsql.backup import rules
from raftsql.backup.archive_format import ArchiveError, BaseBackup, Marker
from raftsql.backup.files import Directory
from raftsql.cli import archive as cli
from raftsql.engine.lineage import Lineage
from raftsql.raft.messages import Position
from raftsql.replica.files.compaction import LogLimits
from raftsql.sql.commands import CommandKind
from raftsql.util.clock import wall_ms
from raftsql.util.jobs import StepOutcome
from tests.backup.archived import ArchivedCluster, fill
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)

MINUTE = 60_000
DAY = 1_440 * MINUTE
NOW = 20_000 * DAY


async def compact(archived: ArchivedCluster) -> None:
    """Discard the whole log, including the entries that are not archived."""
    replica_loop, log = archived.solo.replica_loop, archived.solo.database.log
    replica_loop.log_compaction.limits = LogLimits(tail_entries=0)
    log.retain_after(None)
    await log.compact()
    await until(lambda: replica_loop.stores.journal.base.index == log.base_index)


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("pattern", ["*.log", "*.base", "*.key", "*.timeline", "everything"])
async def test_replaces_missing_file(
    archived: ArchivedCluster, pattern: str, is_compacted: bool
) -> None:
    archived.archiver = archived.leader(password_keys=[b"k" * 32])
    entries = await fill(archived)
    if is_compacted:
        await compact(archived)
    await archived.check()
    if pattern == "everything":
        shutil.rmtree(archived.location)
    else:
        archived.files(pattern)[0].unlink()
    with pytest.raises(ArchiveError, match="missing"):
        await archived.check()
    assert archived.status["index"] is None
    await archived.send()
    await archived.send()
    await archived.check()
    assert archived.status["index"] == entries[-1]
    assert archived.rebuilt(entries[-1]) == archived.checksums[entries[-1]]
    assert len(archived.files("*.key")) == 1
    if pattern == "*.log" and not is_compacted:
        assert archived.rebuilt(entries[0]) == archived.checksums[entries[0]]
        assert len(archived.files("*.base")) == 1


async def test_failed_listing_changes_nothing_and_stops_no_upload(
    archived: ArchivedCluster,
) -> None:
    await fill(archived)
    await archived.send(copy=True)
    archived.archiver = archived.leader(keep_seconds=0)
    await archived.send()
    before = archived.files("*")
    with patch.object(Directory, "_scan", side_effect=OSError("denied")):
        with pytest.raises(OSError, match="denied"):
            await archived.check()
        await archived.send()
        assert archived.files("*") == before
        last = await archived.sql("INSERT INTO t(b) VALUES (1)")
        await archived.send()
    assert archived.status["index"] == last


async def test_idle_database_makes_few_requests(archived: ArchivedCluster) -> None:
    await fill(archived)
    await archived.send(copy=True)
    archiver, interval, hours = archived.archiver, 10, 0.5
    archiver._tick_seconds = interval
    before, checks = archived.files("*"), 0
    with patch.object(Directory, "_scan", autospec=True, side_effect=Directory._scan) as scan:
        for now in range(0, int(hours * 3_600), interval):
            with patch("raftsql.backup.archiver.monotonic", return_value=now):
                checks += await archiver._check_archive() is not StepOutcome.NOT_DUE
    assert archived.files("*") == before
    assert checks >= hours * 30
    assert scan.call_count * 24 / hours < 3_000


async def test_pending_base_backup_is_no_missing_file(archived: ArchivedCluster) -> None:
    """The first base backup of a large database takes longer than the time between checks."""
    await archived.archiver._archive_log()
    await archived.sql("INSERT INTO t(b) VALUES (1)")
    await archived.archiver._archive_log()
    await archived.check()


async def test_reports_archive_that_waits_long_for_base_backup(archived: ArchivedCluster) -> None:
    await archived.archiver._archive_log()
    archived.archiver._complete_at -= 61
    with pytest.raises(ArchiveError, match="base backup"):
        await archived.check()
    await archived.send()
    await archived.check()


async def test_reports_loss_of_earlier_base_backup(archived: ArchivedCluster) -> None:
    await fill(archived)
    await archived.send(copy=True)
    await archived.check()
    archived.files("*.base")[0].unlink()
    for _ in range(2):
        with pytest.raises(ArchiveError, match="earlier base backup"):
            await archived.check()


@pytest.mark.parametrize("is_new_leader", [False, True])
@pytest.mark.parametrize("size", [0, 4_096])
async def test_replaces_truncated_base_backup(
    archived: ArchivedCluster, size: int, is_new_leader: bool
) -> None:
    last = (await fill(archived))[-1]
    (base,) = archived.files("*.base")
    os.truncate(base, size)
    if is_new_leader:
        archived.archiver = archived.leader()
    else:
        with pytest.raises(ArchiveError, match="truncated"):
            await archived.check()
    await archived.send()
    await archived.check()
    assert archived.rebuilt(last) == archived.checksums[last]
    await archived.expire()
    assert not base.exists()


async def test_truncated_base_backup_lets_nothing_expire(archived: ArchivedCluster) -> None:
    last = (await fill(archived))[-1]
    await archived.send(copy=True)
    os.truncate(archived.files("*.base")[-1], 4_096)
    await archived.expire()
    assert archived.rebuilt(last) == archived.checksums[last]


async def test_replaces_truncated_marker(archived: ArchivedCluster) -> None:
    last = (await fill(archived))[-1]
    archived.files("*.timeline")[0].write_bytes(b"")
    with pytest.raises(ArchiveError):
        await archived.check()
    await archived.send()
    await archived.check()
    assert archived.rebuilt(last) == archived.checksums[last]


async def test_repair_is_archived_only_with_base_backup(archived: ArchivedCluster) -> None:
    before = (await fill(archived))[-1]
    await archived.propose(CommandKind.KEEP_DATA, 1)
    last = await archived.sql("INSERT INTO t(b) VALUES (1)")
    await archived.archiver._archive_log()
    assert archived.status["index"] == before
    await archived.send()
    await archived.send()
    assert archived.status["index"] == last
    assert archived.rebuilt(last) == archived.checksums[last]


async def test_files_of_idle_database_expire(archived: ArchivedCluster) -> None:
    """The wall clock's only step may be a jump, but the monotonic clock can confirm it."""
    await fill(archived)
    await archived.send(copy=True)
    await archived.check()
    with (
        patch.object(archived.solo.replica_loop, "clock_ms", return_value=wall_ms() + 30 * DAY),
        patch("raftsql.backup.retention.MAX_SEGMENTS_PER_RUN", 2),
    ):
        await archived.check()
        assert len(archived.files("*.base")) == 2
        with patch("raftsql.backup.archiver.monotonic", return_value=monotonic() + 30 * 86_400):
            await archived.check()
            assert (len(archived.files("*.base")), len(archived.files("*.log"))) == (1, 1)
            await archived.check()
    assert archived.files("*.log") == []


async def test_new_leader_closes_gap_between_base_backups(archived: ArchivedCluster) -> None:
    await archived.send()
    between = await archived.sql("INSERT INTO t(b) VALUES (1)")
    await archived.sql("INSERT INTO t(b) VALUES (2)")
    await archived.send_base()
    archived.archiver = archived.leader()
    await archived.send()
    assert archived.rebuilt(between) == archived.checksums[between]


def expired(bases: list[float], markers: list[float], now: int = NOW) -> list[float]:
    """Return the ages in days of the files that a retention period of two days deletes."""
    timelines = [f"{number:012x}" for number in range(len(markers))]
    lineage = Lineage(timelines[-1], 9, dict.fromkeys(timelines[:-1], Position(999, 1)))
    files: dict[BaseBackup | Marker, float] = {}
    for timeline, age in zip(timelines, markers, strict=True):
        files[Marker("c", 999, 1, NOW - round(age * DAY), False, timeline, "p", "", "", 0)] = age
    for index, age in enumerate(bases):
        base = BaseBackup("c", index, 1, NOW - round(age * DAY), timelines[0], "p", "", str(age), 0)
        files[base] = age
    state = rules.ArchiveState(lineage, Position(999, 9), now, 0, base)
    expiry = rules.find_expiry(list(files), state, now, 2 * DAY, {})
    return [age for file, age in files.items() if expiry and expiry.includes(file)]


def test_retention_keeps_one_more_day_than_it_needs() -> None:
    assert expired([6, 5, 4, 3, 2, 1, 0], [9]) == [6, 5, 4]


@pytest.mark.parametrize("days", [1, 3, 3_650])
def test_jump_forward_expires_nothing_early(days: int) -> None:
    history = [3.0, 2.0, 1.0, 0.0]
    assert expired(history, [9], NOW + days * DAY) in ([], [3])
    assert expired([*history, -days, -days - 0.001], [9], NOW + (days * DAY + MINUTE * 2)) in (
        [],
        [3],
    )
    assert expired([*history, -days], [9]) == []


def test_base_backup_from_future_expires_after_clock_is_set_back() -> None:
    assert expired([7, -3_650, 5, 4, 3, 2, 1, 0], [9]) == [7, -3_650, 5, 4]


def test_files_expire_despite_frequent_elections() -> None:
    elections = [minutes * MINUTE / DAY for minutes in (15, 10, 5, 0)]
    assert expired([5, 4, 3, 2, 1, 0], [9, *elections]) == [9, 5, 4]
    assert expired([5, 4, 3, 2, 1, 0], [9, *elections[2:]]) == [], "this may be a copy"


async def write_at(archived: ArchivedCluster, clock_ms: int) -> int:
    with patch.object(archived.solo.replica_loop, "clock_ms", return_value=clock_ms):
        entry = await archived.sql("INSERT INTO t(b) VALUES (1)")
    await archived.send()
    return entry


async def set_clock(archived: ArchivedCluster, clock_ms: int) -> None:
    archived.solo.replica_loop.replica.proposer.reset_clock()
    with patch.object(archived.solo.replica_loop, "clock_ms", return_value=clock_ms):
        await archived.propose(CommandKind.SET_CLOCK, clock_ms)


def opened(archived: ArchivedCluster) -> cli.OpenArchive:
    location = str(archived.location)
    return cli.OpenArchive(archived.archive(), location, archived.cluster, None, "", False)


async def test_now_includes_writes_of_frozen_clock(archived: ArchivedCluster) -> None:
    await fill(archived, segments=1)
    now_ms = archived.solo.database.state.clock_ms
    assert archived.solo.database.group.clock_problems() == []
    await write_at(archived, now_ms + DAY)
    last = await write_at(archived, now_ms + 2)
    assert cli.point_at(opened(archived), cli.Now(now_ms)).entry == last
    with pytest.raises(ArchiveError, match="clock jumped"):
        cli.point_at(opened(archived), now_ms + 5)
    (problem,) = archived.solo.database.group.clock_problems()
    assert "frozen" in problem


async def test_notes_time_that_log_has_skipped(
    archived: ArchivedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await fill(archived, segments=1)
    now_ms = archived.solo.database.state.clock_ms
    await write_at(archived, now_ms + 10 * MINUTE)
    with patch.object(cli, "wall_ms", return_value=now_ms + DAY):
        cli.point_at(opened(archived), now_ms + MINUTE)
    assert "--entry" in capsys.readouterr().err


async def test_finds_time_after_clock_was_set_back(archived: ArchivedCluster) -> None:
    await fill(archived, segments=1)
    now_ms = archived.solo.database.state.clock_ms
    await write_at(archived, now_ms + 10 * MINUTE)
    await write_at(archived, now_ms + 20 * MINUTE)
    await set_clock(archived, now_ms + MINUTE)
    with patch.object(archived, "send"):
        entry = await write_at(archived, now_ms + 2 * MINUTE)
    await write_at(archived, now_ms + 30 * MINUTE)
    assert archived.archive().point_at_time(now_ms + 3 * MINUTE).entry == entry
    with pytest.raises(ArchiveError, match="set back"):
        archived.archive().point_at_time(now_ms + MINUTE // 2)
    with pytest.raises(ArchiveError, match="occurs twice"):
        archived.archive().point_at_time(now_ms + 15 * MINUTE)


async def test_refuses_time_that_occurs_again_in_gap(archived: ArchivedCluster) -> None:
    await fill(archived, segments=1)
    now_ms = archived.solo.database.state.clock_ms
    for minutes in 10, 20:
        await write_at(archived, now_ms + minutes * MINUTE)
    await set_clock(archived, now_ms + 12 * MINUTE)
    with patch.object(archived, "send"):
        for minutes in 14, 30:
            await write_at(archived, now_ms + minutes * MINUTE)
    await compact(archived)
    await archived.send()
    with pytest.raises(ArchiveError, match="set back"):
        archived.archive().point_at_time(now_ms + 15 * MINUTE)


async def test_says_if_archive_ends_before_requested_time(
    archived: ArchivedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await fill(archived, segments=1)
    end_ms = archived.solo.database.state.clock_ms + 10
    last = await write_at(archived, end_ms)
    cli.point_at(opened(archived), end_ms - 1)
    assert not capsys.readouterr().err
    for at_ms in end_ms, end_ms + 1:  # Later writes may share the last timestamp.
        assert cli.point_at(opened(archived), at_ms).entry == last
        assert f"ends with entry {last} " in capsys.readouterr().err
