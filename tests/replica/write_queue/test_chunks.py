"""Large writes are replicated in chunks. The tests use a tiny chunk size instead of large data."""

import errno
import os
import shutil
import tracemalloc
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import Diverged
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.statements.headers import kind_of
from raftsql.engine.writes import chunks
from raftsql.raft.membership import AddMember
from raftsql.raft.messages import Entry, EntryKind
from raftsql.replica.write_queue.commits import MAX_DEFER_MS
from raftsql.replica.write_queue.proposer import MAX_CHUNKS_IN_FLIGHT
from raftsql.sql.commands import CommandKind
from raftsql_common import spool
from raftsql_common.stored_types import ErrorCode
from tests.support.engine import rows
from tests.support.replica_harness import Client, RecordingReply, ReplicaHarness, command, noop
from tests.support.write_paths import BOTH_PATHS, only_path

CHUNK_BYTES = 200
INSERT = "INSERT INTO t(y) VALUES (?)"
VALUE = bytes(range(256)) * 12
COUNT = "SELECT count(*) FROM t"
STATEMENTS = 40


@pytest.fixture(autouse=True)
def tiny_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(spool, "MAX_MEMORY_BYTES", CHUNK_BYTES)


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[StateMachine]:
    with closing(StateMachine.open(tmp_path / "follower.db")) as machine:
        yield machine


def log_of(harness: ReplicaHarness) -> list[Entry]:
    log = harness.node.log
    return [harness.first, *log.slice(2, log.last.index, max_bytes=1 << 30, max_entries=1 << 30)]


def kinds_of(entries: Sequence[Entry]) -> list[CommandKind]:
    return [kind_of(entry.payload) for entry in entries if entry.kind is EntryKind.COMMAND]


def large_transaction(harness: ReplicaHarness) -> Client:
    client = harness.begin()
    for _ in range(STATEMENTS):
        assert client.execute("INSERT INTO t(y) VALUES (random())").done
    return client


def halfway(harness: ReplicaHarness) -> None:
    """Replicate some, but not all, chunks of the pending large write."""
    harness.pump()
    harness.acknowledge()
    harness.acknowledge()
    assert kinds_of(log_of(harness))[-1] is CommandKind.CHUNK
    assert harness.node.log.applied > harness.io.machine.applied.index


def assert_replicates(harness: ReplicaHarness, follower: StateMachine) -> None:
    follower.apply(log_of(harness))
    assert follower.applied == harness.io.machine.applied == harness.node.log.last
    leader_sum = checksum_file(harness.io.machine.path, cluster=True)
    assert checksum_file(follower.path, cluster=True).total == leader_sum.total


def temporary_files(directory: Path) -> list[str]:
    """Return the unnamed files that this process has open under a directory."""
    targets = [os.path.realpath(link) for link in Path("/proc/self/fd").iterdir()]
    prefix = str(directory.resolve())
    return [path for path in targets if path.startswith(prefix) and "(deleted)" in path]


def test_single_value_is_split(leader: ReplicaHarness, follower: StateMachine) -> None:
    assert leader.wrote(INSERT, VALUE).changes == 1
    assert max(len(entry.payload) for entry in log_of(leader)) < 2 * CHUNK_BYTES
    assert_replicates(leader, follower)
    assert rows(follower.path, "SELECT y FROM t") == [(VALUE,)]


def test_transaction_takes_effect_at_its_last_entry(
    leader: ReplicaHarness, follower: StateMachine
) -> None:
    committed = large_transaction(leader).commit()
    leader.settle()
    assert committed.done
    *before, last = log_of(leader)
    assert committed.indexes == [last.index]
    for entry in before:
        follower.apply([entry])
    assert rows(follower.path, COUNT) == [(0,)]
    assert_replicates(leader, follower)
    assert rows(follower.path, COUNT) == [(STATEMENTS,)]


def test_leader_does_not_execute_large_write_twice(
    leader: ReplicaHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(chunks.StagedChunks, "__iter__")
    assert leader.wrote(INSERT, VALUE).changes == 1


def test_chunks_are_paced_and_block_other_writes(leader: ReplicaHarness) -> None:
    large, small = leader.write(INSERT, VALUE), leader.write(INSERT, 1)
    leader.pump()
    log = leader.node.log
    assert log.last.index - log.committed == MAX_CHUNKS_IN_FLIGHT
    halfway(leader)
    assert leader.read(COUNT).rows == [[0]]
    leader.settle()
    assert (large.done.last_insert_rowid, small.done.last_insert_rowid) == (1, 2)


def test_retry_of_large_write_is_applied_once(
    leader: ReplicaHarness, follower: StateMachine
) -> None:
    session = leader.session()
    tries = [leader.write(INSERT, VALUE, session=session, sequence=1) for _ in range(2)]
    leader.settle()
    assert tries[0].done == tries[1].done
    assert leader.rows(COUNT) == [[1]]
    assert_replicates(leader, follower)


def test_follower_restarts_between_chunks(leader: ReplicaHarness, tmp_path: Path) -> None:
    leader.wrote(INSERT, VALUE)
    entries, path = log_of(leader), tmp_path / "follower.db"
    with closing(StateMachine.open(path)) as follower:
        follower.apply(entries[:-3])
    with closing(StateMachine.open(path)) as follower:
        assert follower.applied.index < next(filter(chunks.is_chunk, entries)).index
        assert_replicates(leader, follower)


def test_reopened_database_gets_staged_chunks_again(leader: ReplicaHarness) -> None:
    leader.write(INSERT, VALUE)
    halfway(leader)
    io = leader.io
    leader.replica.suspend("repair")
    io.finish_jobs()
    io.machine.close()
    io.machine = StateMachine.open(io.machine.path)
    leader.replica.resume()
    leader.settle()
    assert leader.wrote(INSERT, 1).last_insert_rowid == 1


def test_chunks_of_deposed_leader_are_discarded(
    leader: ReplicaHarness, follower: StateMachine, tmp_path: Path
) -> None:
    write = leader.write(INSERT, VALUE)
    halfway(leader)
    leader.lose_leadership()
    assert write.error_code is ErrorCode.NOT_LEADER
    last, term = leader.node.log.last.index, leader.node.term
    leader.replicate(noop(last + 1, term), command(last + 2, term, "INSERT INTO t(y) VALUES (1)"))
    assert leader.rows("SELECT y FROM t") == [[1]]
    assert_replicates(leader, follower)
    assert temporary_files(tmp_path) == []


def test_deposed_leader_replays_write_that_next_leader_commits(leader: ReplicaHarness) -> None:
    leader.write(INSERT, VALUE)
    leader.pump()
    while kinds_of(log_of(leader))[-1] is not CommandKind.CHUNKED_WRITE:
        leader.acknowledge()
    leader.lose_leadership()
    leader.replicate(noop(leader.node.log.last.index + 1, leader.node.term))
    assert leader.rows("SELECT y FROM t") == [[VALUE]]


@pytest.mark.parametrize("during_commit", [False, True])
def test_disconnect_leaves_no_rows_and_no_temporary_files(
    leader: ReplicaHarness, follower: StateMachine, tmp_path: Path, during_commit: bool
) -> None:
    client = large_transaction(leader)
    if during_commit:
        client.commit()
        halfway(leader)
    assert temporary_files(tmp_path)
    client.rollback()
    leader.settle()
    assert temporary_files(tmp_path) == []
    assert leader.wrote(INSERT, VALUE).last_insert_rowid == 1
    assert_replicates(leader, follower)


def test_commit_continues_after_failed_leadership_transfer(leader: ReplicaHarness) -> None:
    committed = large_transaction(leader).commit()
    halfway(leader)
    leader.node.transfer_leadership(3)
    leader.settle()
    assert committed.response_count == 0
    leader.node.transfer_leadership(leader.node.id)
    leader.settle()
    assert committed.done


@pytest.mark.parametrize("commits", [False, True])
def test_membership_between_chunks_is_stored(
    leader: ReplicaHarness, follower: StateMachine, commits: bool
) -> None:
    session, client = leader.session(), large_transaction(leader)
    client.commit(session, 1)
    halfway(leader)
    leader.replica.change(AddMember(4, "n4:1", "d4"), lambda _: None)
    if not commits:
        client.rollback()
    leader.settle()
    assert leader.rows(COUNT) == [[STATEMENTS if commits else 0]]
    assert_replicates(leader, follower)
    assert follower.membership == leader.node.membership.encode()


@BOTH_PATHS
@only_path("inline")
def test_next_transaction_sees_large_commit_that_leader_has_to_replay(
    leader: ReplicaHarness, follower: StateMachine
) -> None:
    """The small commit is applied in the same batch as the first chunk of the large commit.

    Applying that batch rolls back the leader's speculative execution of the large commit, so the
    leader has to replay the large commit.
    """
    small, large, last = leader.begin(), leader.begin(), leader.begin()
    small.execute("INSERT INTO t(y) VALUES (1)")
    small.commit()
    for _ in range(STATEMENTS):
        assert large.execute("UPDATE t SET y = y + 1 WHERE x = 1").done
    large.commit()
    seen = last.execute("UPDATE t SET y = y + 1 WHERE x = 1 RETURNING y")
    committed = last.commit()
    leader.acknowledge_all(2)
    leader.advance(MAX_DEFER_MS)
    leader.settle()
    assert committed.done
    assert seen.done.rows == [[STATEMENTS + 2]]
    assert_replicates(leader, follower)


def test_large_write_conflicts_with_earlier_read(leader: ReplicaHarness) -> None:
    """The last log entry of a large write is only a summary, which may not list every table that
    the write changed.
    """
    leader.wrote("CREATE TABLE other(x)")
    reader = leader.begin()
    assert reader.select(COUNT).rows == [[0]]
    client = leader.begin()
    for number in range(chunks.MAX_SUMMARY_TEXTS):
        client.execute(f"INSERT INTO other VALUES ({number})")
    client.execute("INSERT INTO t(y) VALUES (1)")
    client.commit()
    leader.settle()
    write = reader.execute("INSERT INTO other VALUES (0)")
    leader.settle()
    assert write.error_code is ErrorCode.SERIALIZATION


def test_divergence_in_chunked_write_applies_nothing(
    leader: ReplicaHarness, follower: StateMachine
) -> None:
    follower.apply(log_of(leader))
    before = follower.applied
    with closing(apsw.Connection(str(follower.path))) as connection:
        connection.execute("INSERT INTO t VALUES (7, 'only here')")
    leader.wrote(INSERT, VALUE)
    with pytest.raises(Diverged):
        follower.apply(log_of(leader))
    assert follower.applied == before
    assert rows(follower.path, COUNT) == [(1,)]


def test_transaction_beyond_maximum_size_is_rolled_back(
    single_node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "MAX_TRANSACTION_BYTES", 5_000)
    client = large_transaction(single_node)
    failed = client.execute(f"INSERT INTO t(y) VALUES ('{'x' * 3_000}')").failed
    assert (failed.code, failed.ended) == (apsw.SQLITE_TOOBIG, True)
    assert "5000" in failed.message
    assert client.commit().failed
    assert single_node.rows(COUNT) == [[0]]


@pytest.mark.parametrize("fault", ["little space", "write fails"])
def test_large_write_fails_if_disk_is_too_full(
    single_node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    if fault == "little space":
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(VALUE)))
    else:
        monkeypatch.setattr(spool.Spool, "write", fail)
    write = single_node.write(INSERT, VALUE)
    single_node.settle()
    assert write.failed.code == apsw.SQLITE_FULL
    assert single_node.wrote(INSERT, 1).last_insert_rowid == 1


def test_statements_of_large_transaction_are_not_kept_in_memory(
    single_node: ReplicaHarness,
) -> None:
    insert, client = f"INSERT INTO t(y) VALUES ('{'x' * 10_000}')", single_node.begin()
    tracemalloc.start()
    try:
        results: list[RecordingReply] = [client.execute(insert) for _ in range(300)]
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert all(result.done for result in results)
    assert peak < len(results) * len(insert) // 3
