"""What a node remembers of the deaths of its process."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftsql.raft.messages import Entry, EntryKind
from raftsql.replica import crash_record
from raftsql.replica.crash_record import (
    CrashRecord,
    EndsProcesses,
    apply_one_by_one,
    open_record,
)


class Record:
    """The record of a node, from one process to the next."""

    def __init__(self, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._path = path
        self._patch = monkeypatch
        self.reboot()

    def reboot(self) -> None:
        self._boot = getattr(self, "_boot", 0) + 1
        self._patch.setattr(crash_record, "_boot", lambda: self._boot.to_bytes(16))

    def start(self, *, applied: int, last: int = 20) -> CrashRecord:
        return open_record(self._path, applied=applied, last=last)


@pytest.fixture
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Record:
    return Record(tmp_path / "applying", monkeypatch)


def refused(crashes: CrashRecord) -> tuple[int, bool]:
    return crashes.refused, crashes.is_sure


def test_a_process_that_died_in_a_batch_applies_its_entries_alone(record: Record) -> None:
    record.start(applied=10, last=10).note(11, 15)
    second = record.start(applied=10)
    assert second.careful_upto == 15
    second.note(13, 13)
    third = record.start(applied=12)
    assert refused(third) == (13, True)
    assert third.careful_upto == 13


def test_a_process_that_died_beside_an_apply_has_nothing_to_remember(record: Record) -> None:
    record.start(applied=10, last=10).note(11, 11)
    again = record.start(applied=11)
    again.note(12, 12)
    assert refused(record.start(applied=12)) == (0, False)


def test_deaths_at_two_entries_are_no_two_deaths_at_one(record: Record) -> None:
    record.start(applied=10, last=10).note(11, 11)
    record.start(applied=11).note(12, 12)
    assert refused(record.start(applied=11)) == (0, False)


def test_a_process_that_ends_itself_for_an_entry_does_so_once(record: Record) -> None:
    first = record.start(applied=10, last=10)
    first.note(11, 15)
    first.ends_by(13)
    assert refused(record.start(applied=10)) == (13, True)


def test_a_promise_outlives_the_machine_and_a_note_does_not(record: Record) -> None:
    record.start(applied=10, last=10).note(11, 11)
    record.reboot()
    record.start(applied=10, last=10).note(11, 11)
    record.start(applied=10).note(11, 11)
    assert refused(record.start(applied=10)) == (11, True)
    record.reboot()
    after = record.start(applied=5)
    assert refused(after) == (11, True)
    assert after.careful_upto == 11


def test_after_a_reboot_a_node_cant_vouch_for_what_its_log_had_before(record: Record) -> None:
    record.start(applied=10, last=11)
    record.reboot()
    record.start(applied=10, last=11).note(11, 11)
    record.start(applied=10, last=11).note(11, 11)
    assert refused(record.start(applied=10, last=11)) == (11, False)


def test_the_entry_that_ended_processes_is_not_applied(record: Record) -> None:
    record.start(applied=10, last=10).note(12, 12)
    record.start(applied=11).note(12, 12)
    crashes = record.start(applied=11)
    done: list[int] = []

    def apply(entries: list[Entry]) -> list[bytes | None]:
        done.extend(entry.index for entry in entries)
        return [None] * len(entries)

    entries = [Entry(1, index, EntryKind.COMMAND, b"") for index in (11, 12, 13)]
    with pytest.raises(EndsProcesses, match="entry 12"):
        apply_one_by_one(entries, apply, crashes, applied=10)  # type: ignore[arg-type]
    assert done == [11]


def test_no_sure_promise_is_given_about_what_a_client_has_heard_of(record: Record) -> None:
    first = record.start(applied=10, last=10)
    first.note_answered(11)
    first.note(11, 11)
    record.start(applied=10).note(11, 11)
    assert refused(record.start(applied=10)) == (11, False)
