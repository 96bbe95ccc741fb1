import os
import random
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files.restore import sibling_path
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import Position
from raftsql.replica.checkpoints.compactor import Compactor
from tests.engine.power_loss import PowerDisk, PowerVFS
from tests.support.engine import store_position
from tests.support.marks import sample
from tests.support.readers import Readers


class Node:
    """A database with its writer connection and compactor, on a disk that can lose power."""

    def __init__(self, directory: Path) -> None:
        self.vfs = PowerVFS()
        self.path = directory / "database"
        self.writer = open_connection(self.path, ConnectionKind.WRITER, vfs=self.vfs.vfs_name)
        system_tables.create(self.writer)
        self.writer.execute("CREATE TABLE t (log_index INTEGER PRIMARY KEY, pad)")
        self.compactor = Compactor(self.path, PowerDisk(self.vfs), vfs=self.vfs.vfs_name)
        self.applied = 0

    def apply(self, entries: int, pad: int = 300) -> None:
        for _ in range(entries):
            self.applied += 1
            with self.writer:
                self.writer.execute("INSERT INTO t VALUES (?, randomblob(?))", (self.applied, pad))
                store_position(self.writer, self.applied, 1, 0)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    (tmp_path / "node").mkdir()
    node = Node(tmp_path / "node")
    yield node
    node.compactor.close()
    node.writer.close()


def applied_after_power_loss(node: Node, directory: Path, seed: int) -> int:
    """Simulate a power loss, check the surviving database, and return its applied index."""
    node.vfs.cut(directory, random.Random(seed))
    connection = open_connection(directory / "database", ConnectionKind.WRITER)
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    applied = system_tables.position(connection)[0].index
    rows = connection.execute("SELECT count(*), coalesce(max(log_index), 0) FROM t").fetchall()
    assert rows == [(applied, applied)]
    connection.close()
    return applied


def wal_bytes(path: Path) -> int:
    """Return the size of a database's WAL."""
    return sibling_path(path, "-wal").stat().st_size


def test_power_loss_without_compaction_loses_applied_entries(node: Node, tmp_path: Path) -> None:
    node.compactor.compact()
    node.apply(50)
    assert applied_after_power_loss(node, tmp_path / "after", 1) < 50


@pytest.mark.parametrize("seed", sample(range(20), 4))
def test_compacted_entries_survive_power_loss(node: Node, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    readers = Readers(node.path, vfs=node.vfs.vfs_name)
    held = []
    for round_ in range(12):
        node.apply(rng.randrange(1, 25))
        if rng.random() < 0.4:
            held.append(readers.open_read_view())
        if held and rng.random() < 0.3:
            held.pop(rng.randrange(len(held))).close()
        compacted = node.compactor.compact()
        assert compacted == Position(index=node.applied, term=1)
        if rng.random() < 0.5:
            node.compactor.restart_wal()
        assert applied_after_power_loss(node, tmp_path / f"at once {round_}", seed) >= node.applied
        durable = node.applied
        node.apply(rng.randrange(0, 25))
        assert applied_after_power_loss(node, tmp_path / f"later {round_}", seed) >= durable
    readers.close()


def wal_pages_left(node: Node) -> int:
    """Run a passive checkpoint, and return the number of pages that it could not copy."""
    pages, copied = node.writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
    return pages - copied


def test_open_read_view_does_not_block_writes_or_compaction(node: Node) -> None:
    node.apply(10)
    readers = Readers(node.path, vfs=node.vfs.vfs_name)
    view = readers.open_read_view()
    node.apply(100)
    compacted = node.compactor.compact()
    assert compacted.index == 110
    assert wal_pages_left(node) > 0
    assert view.position.index == 10
    view.close()
    node.compactor.compact()
    assert wal_pages_left(node) == 0
    readers.close()


def test_wal_grows_under_continuous_writes_until_restarted(
    node: Node,
) -> None:
    sizes = []
    for _ in range(10):
        node.apply(20)
        node.vfs.during_sync = lambda: node.apply(1)
        node.compactor.compact()
        node.vfs.during_sync = None
        sizes.append(wal_bytes(node.path))
    assert sizes == sorted(set(sizes))
    node.compactor.compact()
    assert wal_pages_left(node) == 0
    before = wal_bytes(node.path)
    assert before > 300_000
    assert node.compactor.restart_wal()
    node.apply(20)
    assert wal_bytes(node.path) == before, "the WAL is reused"


def test_wal_restart_yields_to_read_view_and_open_transaction(node: Node) -> None:
    node.apply(10)
    readers = Readers(node.path, vfs=node.vfs.vfs_name)
    view = readers.open_read_view()
    node.apply(10)
    node.compactor.compact()
    assert not node.compactor.restart_wal()
    node.apply(10)
    view.close()
    node.writer.execute("BEGIN IMMEDIATE")
    assert not node.compactor.restart_wal()
    node.writer.execute("COMMIT")
    assert node.compactor.restart_wal()
    assert node.compactor.compact().index == 30
    readers.close()


def test_compaction_writes_only_changed_pages(node: Node) -> None:
    node.apply(40, pad=250_000)
    node.compactor.compact()
    size = node.path.stat().st_size
    assert size > 10_000_000
    node.vfs.written.clear()
    node.apply(3)
    assert node.compactor.compact().index == 43
    assert sum(node.vfs.written.values()) < 200_000


def test_compaction_does_not_wait_for_open_transaction(node: Node) -> None:
    node.apply(5)
    node.writer.execute("BEGIN IMMEDIATE; INSERT INTO t VALUES (6, NULL)")
    assert node.compactor.compact().index == 5
    node.writer.execute("ROLLBACK")


def test_sync_failure_stops_node(node: Node) -> None:
    class Failing(Disk):
        def sync_open_file(self, file: object) -> None:
            raise OSError(5, "Input/output error")

    node.apply(5)
    compactor = Compactor(node.path, Failing(), vfs=node.vfs.vfs_name)
    readers = Readers(node.path, vfs=node.vfs.vfs_name)
    readers.open_read_view()
    node.apply(5)
    with pytest.raises(StateMachineStopped):
        compactor.compact()
    readers.close()
    compactor.close()


def test_checkpoint_error_stops_node(node: Node) -> None:
    node.apply(5)
    vfs = UnsyncableVFS()
    compactor = Compactor(node.path, Disk(), vfs=vfs.vfs_name)
    with pytest.raises(StateMachineStopped):
        compactor.compact()
    compactor.close()


class UnsyncableVFS(apsw.VFS):
    def __init__(self) -> None:
        self.vfs_name = f"unsyncable-{id(self):x}"
        super().__init__(self.vfs_name, "")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        return UnsyncableFile("", name, flags)


class UnsyncableFile(apsw.VFSFile):
    def xSync(self, flags: int) -> None:
        raise apsw.IOError("fsync")


def test_checkpoint_is_postponed_while_write_uses_all_memory(node: Node) -> None:
    node.apply(5)
    apsw.hard_heap_limit(1)
    try:
        assert node.compactor.compact() is None
    finally:
        apsw.hard_heap_limit(0)
    assert node.compactor.compact() == Position(index=5, term=1)


def test_checkpoint_is_repeated_if_it_meets_commit(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A commit holds the write lock while it updates the two copies of the WAL index's header."""
    node.apply(5)
    node.writer.execute("BEGIN IMMEDIATE")
    read_position = system_tables.position
    header_bytes = 48
    with sibling_path(node.path, "-shm").open("r+b") as file, monkeypatch.context() as patch:
        header = file.read(header_bytes)
        second_copies = [bytes(header_bytes), header]

        def read_just_before_commit(connection: apsw.Connection) -> object:
            os.pwrite(file.fileno(), header, header_bytes)  # A read waits until the copies match.
            position = read_position(connection)
            os.pwrite(file.fileno(), second_copies.pop(0), header_bytes)
            return position

        patch.setattr(system_tables, "position", read_just_before_commit)
        assert node.compactor.compact() == Position(index=5, term=1)
    assert not second_copies
    assert applied_after_power_loss(node, tmp_path / "after", 1) == 5


def test_checkpoint_is_postponed_during_another_checkpoint(node: Node) -> None:
    node.apply(5)
    results = set()
    node.vfs.during_sync = lambda: results.add(node.compactor.compact())
    node.writer.wal_checkpoint()
    node.vfs.during_sync = None
    assert results == {None}
    assert node.compactor.compact() == Position(index=5, term=1)
