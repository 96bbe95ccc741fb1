"""A node that can't start threads or open files."""

import resource
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import apsw
import pytest

from raftsql.auth.tls import Certificates
from raftsql.engine.sqlite.clock_vfs import ClockVFS
from raftsql.engine.writes.chunks import StagedChunks
from raftsql.raft.messages import Entry, EntryKind, HardState
from raftsql.storage.errors import JournalPoisoned
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal
from raftsql.util import shortages
from raftsql_common.spool import MAX_MEMORY_BYTES
from tests.support.archive import archive_flags
from tests.support.certificates import Authority
from tests.support.running_replica import RunningReplica
from tests.support.server import loop_of, running, wait_until_leader
from tests.support.waiting import until

ENTRY = Entry(1, 1, EntryKind.COMMAND, bytes(10_000))


@contextmanager
def no_descriptors(seconds: float) -> Iterator[list[float]]:
    """Deny new descriptors until the code has waited for `seconds`. Yield its skipped pauses."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    pauses: list[float] = []

    def sleep(pause: float) -> None:
        pauses.append(pause)
        if sum(pauses) > seconds:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    with patch.object(shortages, "time", Mock(sleep=sleep)):
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            yield pauses
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_journal_waits_for_a_descriptor_but_not_forever(tmp_path: Path) -> None:
    with closing(Journal.open(tmp_path, Files(), segment_bytes=8_192)) as journal:
        with no_descriptors(10) as pauses:
            journal.save(HardState(1, 1), [ENTRY])
        assert pauses
        assert journal.read(1, 1, 1) == [ENTRY]
        with no_descriptors(3_600), pytest.raises(JournalPoisoned):
            journal.save(HardState(2, 1), [])


def test_writer_waits_for_a_temporary_file(tmp_path: Path) -> None:
    vfs = ClockVFS("")
    with closing(apsw.Connection(str(tmp_path.resolve() / "d"), vfs=vfs.vfs_name)) as connection:
        with no_descriptors(10) as pauses:
            connection.execute("CREATE TEMP TABLE t AS SELECT randomblob(4000000)")
        assert pauses


def test_follower_waits_to_stage_a_large_write(tmp_path: Path) -> None:
    with closing(StagedChunks(tmp_path)) as staged, no_descriptors(10) as pauses:
        staged.add(Entry(1, 1, EntryKind.COMMAND, bytes(MAX_MEMORY_BYTES + 1_000)))
    assert pauses


def test_certificate_is_reloaded_after_a_shortage(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "ca")
    certificates = Certificates(*authority.sign("node"))
    authority.sign("node")
    with no_descriptors(10):
        assert not certificates.refresh()
    assert certificates.refresh()


async def test_status_needs_no_descriptor(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        with no_descriptors(10):
            assert server.status().journal_bytes


@pytest.mark.slow
async def test_node_works_without_new_threads(tmp_path: Path) -> None:
    denied = patch.object(threading.Thread, "start", side_effect=RuntimeError)
    async with running(tmp_path, *archive_flags(tmp_path)) as server:
        await wait_until_leader(server)
        node = RunningReplica(loop_of(server))
        await until(lambda: server.status().archive["index"], "the first base backup")
        with denied:
            server.clients.admission.prepare()
            await node.write("CREATE TABLE t AS SELECT randomblob(5000000)")
            index = server.status().applied_index
            assert len(await node.rows("SELECT 1")) == 1
            assert (await server.admin.verify(60))["complete"]
            await until(lambda: loop_of(server).checkpoints.restarts, "a restart of the WAL")
            await until(lambda: server.status().archive["index"] >= index, "an upload")

            server.archiver._state.base = None  # A base backup needs threads of its own.
            await until(lambda: "limits" in str(server.status().archive["failure"]), "a failure")
        await until(lambda: not server.status().problems, "the jobs to resume")
        assert server.status().archive["base_index"] >= index
