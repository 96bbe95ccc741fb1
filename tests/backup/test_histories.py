"""Archives with several histories, from copied disks and from `raftsql recover`."""

import re
import shlex
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from raftsql.backup.archive_format import ArchiveError
from raftsql.cli import archive as cli
from raftsql.cli.main import main
from raftsql.engine import lineage
from raftsql.replica.database import StoppedDatabase
from raftsql_shell.output import CommandError
from tests.backup.archived import ArchivedCluster, fill
from tests.support.admin_cluster import query_file
from tests.support.archive import write_key_file
from tests.support.running_replica import running

pytestmark = pytest.mark.timeout(120)


@asynccontextmanager
async def started(directory: Path, name: str) -> AsyncIterator[ArchivedCluster]:
    """Start a node in a new term, and let it archive its marker."""
    async with running(directory / name, maintenance=False) as solo:
        archived = ArchivedCluster(solo, directory)
        await archived.sql("CREATE TABLE IF NOT EXISTS t(a INTEGER PRIMARY KEY, b)")
        await archived.send()
        yield archived


async def write(archived: ArchivedCluster, tag: str) -> int:
    entry = await archived.sql("INSERT INTO t(b) VALUES (?)", tag)
    await archived.send()
    return entry


def copy_disk(directory: Path, *, recover: bool) -> None:
    shutil.copytree(
        directory / "original", directory / "copy", ignore=shutil.ignore_patterns("*.copy")
    )
    if recover:
        with StoppedDatabase.open(directory / "copy") as survivor:
            survivor.force_membership(survivor.newest_membership())


def branch(archived: ArchivedCluster, *flags: str) -> list[str] | None:
    """Return the rows of the latest point, or None if the command fails and creates nothing."""
    target = archived.directory / "branch"
    shutil.rmtree(target, ignore_errors=True)
    if archived.branch("--archive-key-file", write_key_file(archived.directory), *flags):
        assert not target.exists()
        return None
    return [tag for (tag,) in query_file(target / "database.db", "SELECT b FROM t")]


def run_suggested(error: str, pattern: str, timeline: str) -> int:
    """Run the command that a pattern finds in an error, with a timeline for its placeholder."""
    (command,) = re.findall(pattern, error)
    with patch("signal.signal"):
        return main([timeline if word == "ID" else word for word in shlex.split(command)[1:]])


def connected(archived: ArchivedCluster) -> cli.OpenArchive:
    """Open the archive as a command does that has no --from."""
    admin = Mock()
    leader = {"cluster": archived.cluster, "role": "leader", "archive": archived.status}
    admin.leader.return_value = leader
    choice = cli.ArchiveChoice(None, None, [], write_key_file(archived.directory), False)
    return cli.choose_archive(admin, choice)


@pytest.mark.parametrize("recover", [False, True])
async def test_copy_of_idle_cluster_is_reported_and_kept_apart(
    tmp_path: Path, recover: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    async with started(tmp_path, "original") as original:
        await write(original, "shared")
        await original.send(copy=True)
        copy_disk(tmp_path, recover=recover)
        async with started(tmp_path, "copy") as copy:
            await write(copy, "copy")
            with pytest.raises(ArchiveError, match="another history"):
                await original.check()
            before = original.files("*")
            with pytest.raises(ArchiveError, match="another history"):
                await copy.expire()
            assert set(before) <= set(original.files("*"))
            timelines = original.status["timeline"], copy.status["timeline"]

        assert branch(original) is None
        error = capsys.readouterr().err
        assert set(re.findall(r"(?m)^  (\w{12})  last write 20", error)) == set(timelines)
        assert re.search(r"(?m)^  raftsql branch .* --at now .* --timeline ID$", error)
        recovered = re.findall(r"(?m)^  (\w{12})  .*raftsql recover", error)
        assert recovered == ([timelines[1]] if recover else [])
        assert run_suggested(error, "`(raftsql history .*?)`", timelines[1]) == 0
        assert branch(original, "--timeline", timelines[0]) == ["shared"]
        assert branch(original, "--timeline", timelines[1]) == ["shared", "copy"]
        assert branch(original, "--timeline", timelines[0], "--timeline", timelines[1]) is None

        last = await write(original, "original")
        assert original.status["index"] == last, "a copy never stops the original's archiving"
        assert connected(original).timeline == timelines[0]
        assert original.rebuilt(last) == original.checksums[last]


async def test_new_copy_deletes_nothing_before_original_can_notice(tmp_path: Path) -> None:
    async with started(tmp_path, "original") as original:
        await write(original, "shared")
    copy_disk(tmp_path, recover=True)
    async with started(tmp_path, "copy") as copy:
        await copy.send(copy=True)
        before = copy.files("*")
        with patch("raftsql.backup.rules._ages", lambda times: [1 << 50] * (len(times) - 1)):
            await copy.check()
            assert copy.files("*") == before
            with patch("raftsql.backup.rules.CONFLICT_WAIT_MS", 0):
                await copy.check()
        assert len(copy.files("*.base")) == 1


async def test_abandoned_history_is_no_problem_and_expires(tmp_path: Path) -> None:
    async with started(tmp_path, "original") as original:
        await write(original, "shared")
    copy_disk(tmp_path, recover=True)
    async with started(tmp_path, "original") as original:
        await fill(original)
        await original.send(copy=True)
    async with started(tmp_path, "copy") as survivor:
        last = await write(survivor, "recovered")
        before = survivor.files("*")
        await survivor.expire()
        assert survivor.files("*") == before, "only the oldest base backup is the survivor's"
        assert branch(survivor) is None
        assert connected(survivor).archive.point_at_time(1 << 45).entry == last

        await survivor.send(copy=True)
        await survivor.expire()
        assert [file.suffix for file in survivor.files("*")] == [".timeline", ".base"]
        assert branch(survivor) == ["shared", "recovered"]


@pytest.mark.parametrize("damage", ["missing", "altered"])
async def test_refuses_history_without_intact_marker(
    tmp_path: Path, damage: str, capsys: pytest.CaptureFixture[str]
) -> None:
    async with started(tmp_path, "original") as first:
        await write(first, "first")
        earlier = first.status["timeline"]
    async with started(tmp_path, "original") as second:
        await write(second, "second")
        (marker,) = second.files(f"*{second.status['timeline']}*.timeline")
        if damage == "missing":
            marker.unlink()
        else:
            marker.write_bytes(marker.read_bytes()[:-1] + b"\x07")
        with pytest.raises(CommandError, match="marker"):
            connected(second)
        assert branch(second) is None
        assert "marker" in capsys.readouterr().err
        assert branch(second, "--timeline", earlier) == ["first"]
        assert second.status["timeline"] in capsys.readouterr().err, "it names the later history"


async def test_refuses_ancestor_and_names_its_successor(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    timelines = []
    for tag in ("first", "second", "third"):
        async with started(tmp_path, "original") as leader:
            await write(leader, tag)
            timelines.append(leader.status["timeline"])
    assert branch(leader, "--timeline", timelines[0]) is None
    error = capsys.readouterr().err
    assert f"{timelines[0]} as {timelines[2]}" in error
    assert run_suggested(error, "(?m)^  (raftsql branch .*)", timelines[2]) == 0
    assert len(query_file(tmp_path / "branch" / "database.db", "SELECT b FROM t")) == 3


async def test_marks_only_recovery_that_histories_do_not_share(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A cluster that was once recovered must not look like the copy of a later rehearsal."""
    async with started(tmp_path, "original") as original:
        await write(original, "shared")
    with StoppedDatabase.open(tmp_path / "original") as survivor:
        survivor.force_membership(survivor.newest_membership())
    async with started(tmp_path, "original") as original:
        copy_disk(tmp_path, recover=True)
        await write(original, "original")
    async with started(tmp_path, "copy") as copy:
        assert branch(copy) is None
        recovered = re.findall(r"(?m)^  (\w{12})  .*raftsql recover", capsys.readouterr().err)
        assert recovered == [copy.status["timeline"]]


async def test_refuses_unknown_timeline(
    archived: ArchivedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await fill(archived, segments=1)
    assert branch(archived, "--timeline", "0123456789ab") is None
    assert "no such timeline" in capsys.readouterr().err


async def test_suggested_command_has_no_password(
    archived: ArchivedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await fill(archived, segments=1)
    archived.files("*.timeline")[0].unlink()
    for url in "raftsql://ann:hunter:2@n1:1/db", "raftsql://ann@n1:1?password=hunter":
        source = "--from", str(archived.location), "--skip-authentication"
        with patch("signal.signal"):
            assert main(["history", *source, f"--url={url}"]) == 1
        error = capsys.readouterr().err
        assert "--url=" in error
        assert "hunter" not in error


@pytest.mark.parametrize("every_leader_archives", [True, False])
async def test_outlasts_more_elections_than_database_remembers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, every_leader_archives: bool
) -> None:
    monkeypatch.setattr(lineage, "MAX_TIMELINES", 2)
    async with started(tmp_path, "original") as first:
        entry = await write(first, "first")
    for _ in range(3):
        if every_leader_archives:
            async with started(tmp_path, "original"):
                pass
        else:
            async with running(tmp_path / "original", maintenance=False):
                pass
    async with started(tmp_path, "original") as last:
        await write(last, "last")
        await last.check()
        assert branch(last) == ["first", "last"]
        if every_leader_archives:
            assert last.rebuilt(entry) == first.checksums[entry]
        await last.send(copy=True)
        await last.expire()
        assert [file.suffix for file in last.files("*")] == [".timeline", ".base"]
