"""Injects a fault at every file system call, and checks that each journal operation is atomic."""

from itertools import count
from random import Random

import pytest

from raftsql.storage.errors import JournalPoisoned
from raftsql.storage.journal import Journal
from raftsql.storage.segment import ZEROS
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss
from tests.storage.model import (
    DIRECTORY,
    Append,
    Compact,
    Model,
    Reopen,
    Reset,
    Step,
    Vote,
    apply_step,
    contents,
    opened,
)

SCRIPT: tuple[Step, ...] = (
    Append(count=3, payload_bytes=40),
    Append(count=30, payload_bytes=60),
    Vote(),
    Append(count=5, payload_bytes=700),
    Append(count=4, payload_bytes=30, replaced=6),
    Reopen(),
    Append(count=1, payload_bytes=9000),
    Compact(percent=60),
    Append(count=70, payload_bytes=50, new_term=True),
    Append(count=70, payload_bytes=50, replaced=90),
    Compact(percent=100),
    Append(count=8, payload_bytes=600),
    Reset(ahead=40),
    Append(count=12, payload_bytes=600),
    Reopen(),
    Reset(ahead=-4),
    Append(count=2, payload_bytes=3),
)
AFTERWARDS: tuple[Step, ...] = (
    Append(count=2, payload_bytes=500, replaced=1),
    Vote(),
    Append(count=9, payload_bytes=100),
)


def play(files: MemoryFiles, steps: tuple[Step, ...], model: Model) -> list[Model]:
    """Run the steps, and return the possible final states.

    After a fault, the journal may be in the state before or after the interrupted step.
    """
    try:
        journal = opened(files)
    except JournalPoisoned, PowerLoss:
        return [model]
    assert contents(journal) == model
    for step in steps:
        try:
            after = apply_step(journal, model, step)
            if isinstance(step, Reopen):
                journal = opened(files)
        except JournalPoisoned, PowerLoss:
            return [model, model.after(step)]
        model = after
    return [model]


def recovered(files: MemoryFiles, allowed: list[Model]) -> Model:
    """Reopen the journal after a fault, and check that it is in one of the allowed states."""
    files.forget_faults()
    actual = contents(opened(files))
    assert actual in allowed
    return actual


def calls_of_script() -> int:
    files = MemoryFiles()
    [model] = play(files, SCRIPT, Model())
    assert recovered(files, [model]) == model
    return files.calls


PROCESS_RESTART, POWER_LOSS = "process restart", "power loss"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "restart"),
    [(fault, POWER_LOSS) for fault in Fault]
    + [(fault, PROCESS_RESTART) for fault in Fault if fault is not Fault.POWER],
)
def test_fault_at_any_call_loses_no_acknowledged_data(fault: Fault, restart: str) -> None:
    interrupted = 0
    for call in range(1, calls_of_script()):
        for seed in range(3 if restart == POWER_LOSS else 1):
            files, rng = MemoryFiles(), Random(call * 100 + seed)
            files.fail_at(call, fault)
            allowed = play(files, SCRIPT, Model())
            interrupted += len(allowed) == 2
            if restart == POWER_LOSS:
                files.crash(rng)
            model = recovered(files, allowed)
            # The recovered journal must remain usable, and survive another power loss.
            [model] = play(files, AFTERWARDS, model)
            files.crash(rng)
            recovered(files, [model])
    assert interrupted > 20


@pytest.mark.slow
def test_power_loss_during_recovery_loses_no_acknowledged_data() -> None:
    for call in range(1, calls_of_script(), 3):
        for recovery_call in count(1):
            files, rng = MemoryFiles(), Random(call * 1000 + recovery_call)
            files.fail_at(call, Fault.LOST_SYNC if call % 2 else Fault.POWER)
            allowed = play(files, SCRIPT, Model())
            if call % 4:
                files.crash(rng)
            files.forget_faults()
            files.fail_at(
                recovery_call, (Fault.POWER, Fault.LOST_SYNC, Fault.SHORT_WRITE)[recovery_call % 3]
            )
            try:
                model = contents(opened(files))
            except PowerLoss, JournalPoisoned:
                files.crash(rng)
                model = recovered(files, allowed)
                [model] = play(files, AFTERWARDS, model)
                files.crash(rng)
                recovered(files, [model])
                continue
            assert model in allowed
            break


@pytest.mark.parametrize("fault", Fault)
def test_fault_while_writing_zeros_ahead_loses_no_acknowledged_data(fault: Fault) -> None:
    """The script's segments are so small that their first batch fills them with zeros."""
    small = Append(count=2, payload_bytes=700)
    for call in (1, 2, 3):  # The batch, the zeros and the sync.
        for seed in range(10):
            files = MemoryFiles()
            journal = Journal.open(DIRECTORY, files, segment_bytes=3 * len(ZEROS))
            model = apply_step(journal, Model(), Append(count=1, payload_bytes=len(ZEROS)))
            files.fail_at(call, fault)
            with pytest.raises((JournalPoisoned, PowerLoss)):
                apply_step(journal, model, small)
            files.crash(Random(seed))
            recovered(files, [model, model.after(small)])
