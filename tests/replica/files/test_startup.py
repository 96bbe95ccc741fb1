"""Tests of the startup check that the journal and the database are consistent."""

from pathlib import Path
from shutil import copytree, rmtree

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.raft.messages import ORIGIN, Entry, EntryKind, HardState, Position
from raftsql.replica.files.startup import DatabaseBehind, Stores, open_stores, reconcile_journal
from raftsql.storage.datadir import DataDir, Identity, is_data_dir
from raftsql.storage.errors import JournalLost
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal
from tests.simulator.faulty_files import MemoryFiles
from tests.support.replica_harness import command


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [Entry(term, index, EntryKind.NOOP, b"") for index in range(first, last + 1)]


@pytest.fixture
def journal() -> Journal:
    files = MemoryFiles()
    files.make_directory(Path("/journal"))
    return Journal.open(Path("/journal"), files)


@pytest.fixture
def machine(tmp_path: Path) -> StateMachine:
    return StateMachine.open(tmp_path / "database.db")


def test_accepts_database_behind_journal(journal: Journal, machine: StateMachine) -> None:
    journal.save(HardState(1, 0), entries(1, 9))
    machine.apply(entries(1, 4))
    reconcile_journal(journal, machine)
    assert (journal.base.index, journal.last.index) == (0, 9)


def test_resets_journal_to_installed_snapshot(journal: Journal, machine: StateMachine) -> None:
    """Startup resets the journal if a crash interrupted a snapshot install before the reset."""
    journal.save(HardState(1, 3), entries(1, 3))
    machine.apply(entries(1, 9))
    reconcile_journal(journal, machine, installed=Position(9, 1))
    assert journal.base == journal.last == Position(9, 1)
    assert journal.state == HardState(1, 3)


def test_resets_conflicting_journal_to_installed_snapshot(
    journal: Journal, machine: StateMachine
) -> None:
    journal.save(HardState(2, 0), entries(1, 9, term=1))
    machine.apply([*entries(1, 3, term=1), *entries(4, 5, term=2)])
    reconcile_journal(journal, machine, installed=Position(5, 2))
    assert journal.base == Position(5, 2)


def test_reset_raises_term_to_that_of_snapshot(journal: Journal, machine: StateMachine) -> None:
    journal.save(HardState(1, 3), entries(1, 3))
    machine.apply(entries(1, 9, term=4))
    reconcile_journal(journal, machine, installed=Position(9, 4))
    assert journal.state == HardState(4, 0)
    journal.save(HardState(5, 1), entries(10, 10, term=5))


@pytest.mark.parametrize("installed", [None, Position(8, 1), Position(9, 2)])
@pytest.mark.parametrize("held", [0, 3, 8], ids=["empty", "older", "a bit older"])
def test_rejects_journal_that_lost_entries(
    journal: Journal, machine: StateMachine, held: int, installed: Position | None
) -> None:
    journal.save(HardState(1, 3), entries(1, held))
    machine.apply(entries(1, 9))
    with pytest.raises(JournalLost, match=r"entry 9 .*--join"):
        reconcile_journal(journal, machine, installed=installed)
    assert (journal.last.index, journal.state.vote) == (held, 3)


def test_rejects_conflicting_journal_without_install_marker(
    journal: Journal, machine: StateMachine
) -> None:
    journal.save(HardState(2, 0), entries(1, 9, term=1))
    machine.apply([*entries(1, 3, term=1), *entries(4, 5, term=2)])
    with pytest.raises(JournalLost):
        reconcile_journal(journal, machine)


def start_node(directory: Path) -> Stores:
    """Open a node's stores, creating the data directory if necessary."""
    files = Files()
    if is_data_dir(directory, files):
        datadir = DataDir.open(directory, files)
    else:
        datadir = DataDir.create(directory, files, Identity(cluster=5, node=1, unique="x"))
    try:
        return open_stores(datadir, files)
    except BaseException:
        datadir.close()
        raise


def stop_node(stores: Stores) -> None:
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


def run_and_stop(directory: Path, applied: int) -> None:
    """Create the files of a stopped node that applied `applied` entries and then voted in
    term 7.
    """
    stores = start_node(directory)
    stores.journal.save(HardState(1, 0), entries(1, 9))
    stores.machine.apply(entries(1, applied))
    stores.journal.save(HardState(7, 2), [])
    stop_node(stores)


@pytest.mark.parametrize("applied", [0, 9])
def test_missing_journal_prevents_every_start(tmp_path: Path, applied: int) -> None:
    run_and_stop(tmp_path, applied)
    rmtree(tmp_path / "journal")
    for _ in range(2):
        with pytest.raises(JournalLost, match="missing") as raised:
            start_node(tmp_path)
        assert str(tmp_path / "journal") in str(raised.value)
    assert segments(tmp_path) == []


def test_outdated_journal_prevents_every_start(tmp_path: Path) -> None:
    stop_node(start_node(tmp_path))
    copytree(tmp_path / "journal", tmp_path / "older")
    run_and_stop(tmp_path, 9)
    rmtree(tmp_path / "journal")
    copytree(tmp_path / "older", tmp_path / "journal")
    for _ in range(2):
        with pytest.raises(JournalLost, match="ends at entry 0"):
            start_node(tmp_path)


def test_recovers_from_crash_during_first_start(tmp_path: Path) -> None:
    """The journal is created before the database, so a crash may leave only the journal."""
    stores = start_node(tmp_path)
    stop_node(stores)
    stores.database.unlink()
    restarted = start_node(tmp_path)
    assert restarted.machine.applied == restarted.journal.last == ORIGIN
    stop_node(restarted)


def test_recovers_from_crash_between_install_and_reset(tmp_path: Path) -> None:
    run_and_stop(tmp_path, 3)
    stores = start_node(tmp_path)
    stores.datadir.write_install_marker(Position(20, 6))
    stores.machine.apply([*entries(4, 9), *entries(10, 20, term=6)])
    stop_node(stores)
    for _ in range(2):
        restarted = start_node(tmp_path)
        assert restarted.journal.base == restarted.machine.applied == Position(20, 6)
        assert restarted.journal.state == HardState(7, 2)
        assert restarted.datadir.read_install_marker() is None
        stop_node(restarted)


def test_install_marker_covers_only_its_own_position(tmp_path: Path) -> None:
    run_and_stop(tmp_path, 3)
    stores = start_node(tmp_path)
    stores.datadir.write_install_marker(Position(20, 6))
    stores.datadir.remove_install_marker(Position(12, 6))
    stores.machine.apply([*entries(4, 9), *entries(10, 21, term=6)])
    stop_node(stores)
    with pytest.raises(JournalLost, match="entry 21"):
        start_node(tmp_path)


def segments(directory: Path) -> list[str]:
    return [path.name for path in (directory / "journal").glob("*.segment")]


def test_rejects_database_behind_compacted_journal(journal: Journal, machine: StateMachine) -> None:
    journal.save(HardState(1, 0), entries(1, 9))
    journal.compact(Position(5, 1))
    machine.apply(entries(1, 2))
    with pytest.raises(DatabaseBehind, match="--join"):
        reconcile_journal(journal, machine)


def test_command_stores_applied_position(journal: Journal, machine: StateMachine) -> None:
    journal.save(HardState(1, 0), [command(1, 1, "CREATE TABLE t (x)")])
    machine.apply([command(1, 1, "CREATE TABLE t (x)")])
    reconcile_journal(journal, machine)
    assert journal.last == machine.applied
