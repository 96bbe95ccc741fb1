"""Crashes and disk faults at every write: no entry is lost, half applied or applied twice."""

from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.raft.messages import EntryKind
from raftsql.sql.commands import CommandKind
from tests.engine.faulty_disk import FaultyDisk, restored
from tests.engine.statements.test_executemany import batch
from tests.support.engine import Log, dump, execute

CHECKPOINT_AFTER = 3
"""Number of the batch after which a checkpoint runs.

Without a checkpoint, faults would hit only the WAL and never the database file.
"""


def open_transaction(log: Log) -> OrdinaryTransaction:
    """Return an open transaction that has run several `executemany` batches.

    One row has failed, and one batch was rolled back to a savepoint.
    """
    insert = "INSERT INTO t(b) VALUES (?)"
    one = batch(insert, [[f"one {n}" + "x" * 500] for n in range(20)])
    two = batch(insert, [["two"], ["three"], ["one 7" + "x" * 500]])
    transaction = log.begin()
    for seed, statement in enumerate((one, "SAVEPOINT s", two, "ROLLBACK TO s", two)):
        execute(transaction, statement, seed=seed)
    return transaction


def scenario() -> tuple[Log, list[int]]:
    """Return a log and the end index of each batch."""
    log = Log()
    log.script("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c DEFAULT (random()))")
    log.open_session(b"client")
    log.entry(EntryKind.MEMBERSHIP, b"three")
    ends = [3]
    sequence = 0
    for number in range(4):
        for _ in range(3):
            sequence += 1
            log.sql(
                "INSERT INTO t(b) VALUES (?)",
                [f"row {sequence}" + "x" * 3000],
                session=2,
                sequence=sequence,
                acknowledged=max(0, sequence - 4),
            )
        log.sql("INSERT OR ROLLBACK INTO t(a) VALUES (1)", session=2, sequence=100 + number)
        log.sql("UPDATE t SET c = random() WHERE a % 2")
        ends.append(len(log.entries))
    log.sql("VACUUM")
    log.many("INSERT INTO t(b) VALUES (?)", [[n] for n in range(50)])
    log.commit(open_transaction(log), session=2, sequence=200)
    log.append(CommandKind.EXPIRE_SESSIONS, 60_000)
    ends.append(len(log.entries))
    return log, ends


LOG, ENDS = scenario()
State = tuple[dict[str, Any], Any, bytes, int]


def state(machine: StateMachine) -> State:
    """Return all state that must be consistent with the applied position."""
    return (
        dump(machine.path),
        machine.sessions.contents(),
        machine.membership,
        machine.clock_ms,
    )


@pytest.fixture(scope="module")
def replayed(tmp_path_factory: pytest.TempPathFactory) -> list[State]:
    """Return the expected state at each log position, from a run without faults."""
    machine = StateMachine.open(tmp_path_factory.mktemp("reference") / "a.db")
    states = [state(machine)]
    for entry in LOG.entries:
        machine.apply([entry])
        states.append(state(machine))
    machine.close()
    return states


def run(path: Path, disk: FaultyDisk) -> int:
    """Apply the log in batches until a fault occurs. Return the last index known to be applied."""
    returned = 0
    machine = None
    try:
        machine = StateMachine.open(path, vfs=disk.name)
        for number, end in enumerate(ENDS):
            machine.apply(LOG.entries[returned:end])
            returned = end
            if number == CHECKPOINT_AFTER:
                machine.statements.execute_internal("PRAGMA wal_checkpoint(TRUNCATE)")
    except StateMachineStopped, apsw.Error:
        if machine is not None:
            machine.close()
            with pytest.raises(StateMachineStopped):
                machine.apply(LOG.entries)
        return returned
    machine.close()
    return returned


def check(path: Path, replayed: list[State], *, at_least: int) -> None:
    machine = StateMachine.open(path)
    index = machine.applied.index
    assert index >= at_least, f"applied index fell to {index} from {at_least}"
    kept = state(machine)
    assert kept[0] == replayed[index][0]
    assert kept == replayed[index]
    machine.apply(LOG.entries)
    assert machine.applied.index == len(LOG.entries)
    assert state(machine) == replayed[-1]
    machine.close()


def calls(directory: Path) -> int:
    disk = FaultyDisk()
    directory.mkdir()
    assert run(directory / "a.db", disk) == len(LOG.entries)
    return disk.calls


@pytest.mark.slow
@pytest.mark.timeout(300)  # The test applies the log once for each disk write.
def test_process_crash_at_any_write_loses_no_applied_entry(
    tmp_path: Path, replayed: list[State]
) -> None:
    for number in range(1, calls(tmp_path / "count") + 1):
        directory = tmp_path / f"run {number}"
        directory.mkdir()
        disk = FaultyDisk(die_at=number)
        returned = run(directory / "a.db", disk)
        assert disk.off
        path = restored(disk.after_process_death(), tmp_path / f"after {number}")
        check(path, replayed, at_least=returned)


@pytest.mark.slow
@pytest.mark.parametrize("kept", ["nothing", "some"])
def test_power_loss_at_any_write_leaves_consistent_state(
    tmp_path: Path, replayed: list[State], kept: str
) -> None:
    start = 1 + ("nothing", "some").index(kept)
    for number in range(start, calls(tmp_path / "count") + 1, 2):
        directory = tmp_path / f"run {number}"
        directory.mkdir()
        disk = FaultyDisk(die_at=number)
        run(directory / "a.db", disk)
        rng = Random(number) if kept == "some" else None
        path = restored(disk.after_power_loss(rng), tmp_path / f"after {number}")
        check(path, replayed, at_least=0)


FAULTS = {
    "EIO": (apsw.IOError, False),
    "ENOSPC": (apsw.FullError, False),
    "short write": (apsw.FullError, True),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_fault_at_any_write_stops_machine_or_is_harmless(
    tmp_path: Path, replayed: list[State], fault: str
) -> None:
    error, short = FAULTS[fault]
    start = 1 + list(FAULTS).index(fault)
    for number in range(start, calls(tmp_path / "count") + 1, len(FAULTS)):
        directory = tmp_path / f"run {number}"
        directory.mkdir()
        disk = FaultyDisk(fail_at=number, fail_with=error, short=short)
        returned = run(directory / "a.db", disk)
        assert disk.failed
        check(directory / "a.db", replayed, at_least=returned)
