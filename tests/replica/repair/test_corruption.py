"""Tests of startup after a bit has flipped in one of a killed node's files.

The node must either recover all of its data, or stop with an error that names the file and explains
how to repair the node. Database pages and WAL frames are protected by SQLite's checksums. Entries
in corrupted WAL frames are applied again from the log.
"""

import shutil
from pathlib import Path
from typing import Any

import pytest

from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.files.snapshot import Disk
from raftsql.raft.messages import Entry, HardState, Position
from raftsql.replica.checkpoints.compactor import Compactor
from raftsql.replica.files.startup import Stores, open_stores
from raftsql.storage.datadir import DataDir, Identity
from raftsql.storage.errors import StorageError
from raftsql.storage.files import Files
from tests.support.engine import Log
from tests.support.marks import sample

FILES = Files()
COMPACTED = 60


def history() -> list[Entry]:
    log = Log()
    log.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    log.open_session(b"a client")
    for number in range(3, 121):
        text = f"row {number} " + "x" * 900
        log.sql("INSERT INTO t(b) VALUES (?)", [text], session=2, sequence=number)
    return log.entries


ENTRIES = history()


@pytest.fixture(scope="module")
def killed_node(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of a node that was killed after compacting half of its log."""
    directory = tmp_path_factory.mktemp("whole") / "node"
    datadir = DataDir.create(directory, FILES, Identity(cluster=5, node=1, unique="x"))
    stores = open_stores(datadir, FILES)
    stores.journal.save(HardState(1, 1), ENTRIES)
    stores.machine.apply(ENTRIES[:COMPACTED])
    compactor = Compactor(stores.database, Disk())
    durable = compactor.compact()
    compactor.restart_wal()
    compactor.close()
    stores.journal.compact(durable)
    stores.machine.apply(ENTRIES[COMPACTED:100])
    datadir.write_install_marker(Position(1, 1))
    killed = tmp_path_factory.mktemp("killed") / "node"
    shutil.copytree(directory, killed)
    close(stores)
    return killed


def close(stores: Stores) -> None:
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


def recovered_state(directory: Path) -> Any:
    """Open a node's stores, apply its whole log, and return the resulting state."""
    datadir = DataDir.open(directory, FILES)
    try:
        stores = open_stores(datadir, FILES)
    except BaseException:
        datadir.close()
        raise
    try:
        journal = stores.journal
        machine = stores.machine
        entries = journal.read(journal.base.index + 1, journal.last.index, 1 << 30)
        machine.apply([entry for entry in entries if entry.index > machine.applied.index])
        checksum = checksum_file(stores.database, cluster=True)
        return entries, journal.state, machine.applied, checksum.total
    finally:
        close(stores)


FRACTIONS: dict[str, list[float]] = {
    "identity": [0.0, 0.3, 0.99],
    "installing": [0.0, 0.5],
    "journal/*.segment": [0.0, 0.00001, 0.0002, 0.001, 0.002, 0.004, 0.006],
    "database.db": [0.0, 0.0001, 0.0003, 0.02, 0.2, 0.5, 0.8, 0.999],
    "database.db-wal": [0.0, 0.00005, 0.0001, 0.0003, 0.1, 0.5, 0.9, 0.99],
}
"""The offsets to corrupt in each file, as fractions of its size."""


CASES = [(pattern, fraction) for pattern, fractions in FRACTIONS.items() for fraction in fractions]
CASES.sort(key=lambda case: FRACTIONS[case[0]].index(case[1]))  # The sample then covers every file.


@pytest.mark.parametrize(("pattern", "fraction"), sample(CASES, len(FRACTIONS)))
def test_bit_flip_is_reported_or_harmless(
    tmp_path: Path, killed_node: Path, pattern: str, fraction: float
) -> None:
    healthy = tmp_path / "healthy"
    directory = tmp_path / "corrupted"
    shutil.copytree(killed_node, healthy)
    shutil.copytree(killed_node, directory)
    files = sorted(directory.glob(pattern))
    assert files, f"no file matches {pattern}"
    for file in files:
        content = bytearray(file.read_bytes())
        content[int(fraction * len(content))] ^= 1 << int(fraction * 997) % 8
        file.write_bytes(content)
    try:
        state = recovered_state(directory)
    except (StorageError, StateMachineStopped) as error:
        text = str(error)
        assert any(str(file) in text for file in files) or "entries" in text, text
        assert any(word in text for word in ("emove", "Delete", "again")), text
    else:
        assert state == recovered_state(healthy)


def test_missing_identity_file_is_reported(tmp_path: Path, killed_node: Path) -> None:
    shutil.copytree(killed_node, tmp_path / "node")
    (tmp_path / "node" / "identity").unlink()
    with pytest.raises(StorageError, match=r"identity.*--data-dir"):
        recovered_state(tmp_path / "node")


@pytest.mark.parametrize("content", [b"hello" * 1000, bytes(8192)], ids=["text", "zeros"])
def test_error_names_invalid_database_file(
    tmp_path: Path, killed_node: Path, content: bytes
) -> None:
    directory = tmp_path / "node"
    shutil.copytree(killed_node, directory)
    (directory / "database.db").write_bytes(content)
    (directory / "database.db-wal").unlink()
    with pytest.raises(StateMachineStopped, match=r"database\.db: "):
        recovered_state(directory)


def test_error_names_stray_segment(tmp_path: Path, killed_node: Path) -> None:
    directory = tmp_path / "node"
    shutil.copytree(killed_node, directory)
    stray = directory / "journal" / "0000000000000009.segment"
    shutil.copy(directory / "journal" / "0000000000000001.segment", stray)
    with pytest.raises(StorageError, match="remove it") as raised:
        recovered_state(directory)
    assert str(stray) in str(raised.value)
    stray.unlink()
    recovered_state(directory)


def test_rejects_file_as_data_directory(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("user data")
    for use in (
        lambda: DataDir.open(tmp_path / "file", FILES),
        lambda: DataDir.create(tmp_path / "file", FILES, Identity(5, 1, "x")),
    ):
        with pytest.raises(StorageError, match="is not a directory"):
            use()
    with pytest.raises(NotADirectoryError):
        FILES.make_directory(tmp_path / "file")
