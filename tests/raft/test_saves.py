"""Tests of `PendingSaves`: numbering, incremental saves, truncation and resets."""

import pytest

from raftsql.raft.log import Log
from raftsql.raft.messages import Entry, EntryKind, HardState, Position
from raftsql.raft.ready import Save
from raftsql.raft.saves import PendingSaves


class Harness:
    """A `PendingSaves` together with its log."""

    def __init__(self) -> None:
        self.log = Log()
        self.saves = PendingSaves(unsaved_first=1)

    def append(self, term: int, *indexes: int) -> None:
        self.log.append([Entry(term, index, EntryKind.COMMAND, b"x") for index in indexes])
        self.saves.pending_save = self.saves.issued + 1

    def take(self, *, term: int = 1, now: int = 0) -> Save | None:
        if self.saves.pending_save == self.saves.issued:
            return None
        return self.saves.take(term=term, vote=0, log=self.log, now=now)

    def taken(self, *, term: int = 1, now: int = 0) -> Save:
        save = self.take(term=term, now=now)
        assert save is not None, "expected a save"
        return save


def test_no_save_without_changes() -> None:
    harness = Harness()
    assert harness.take() is None
    assert harness.saves.pending_save == harness.saves.done


def test_hard_state_is_saved_only_when_changed() -> None:
    harness = Harness()
    harness.saves.state_changed()
    assert harness.saves.hard_state_save == 1
    assert harness.taken(term=5).state == HardState(5, 0)
    harness.append(5, 1)
    assert harness.taken(term=5).state is None
    assert harness.saves.hard_state_save == 1, "the hard state is still the one in the first save"


def test_pending_save_covers_unsaved_entries() -> None:
    harness = Harness()
    harness.append(1, 1, 2)
    assert harness.saves.pending_save == 1
    assert [entry.index for entry in harness.taken().entries] == [1, 2]
    assert harness.saves.pending_save == 1
    harness.append(1, 3)
    assert harness.saves.pending_save == 2
    assert [entry.index for entry in harness.taken().entries] == [3]


def test_finished_save_returns_stored_index() -> None:
    harness = Harness()
    for index in (1, 2, 3):
        harness.append(1, index)
        harness.taken()
    assert harness.saves.finish(2) == 2
    assert harness.saves.done == 2
    assert harness.saves.finish(1) == 0, "save 1 was already finished"
    assert harness.saves.done == 2
    assert harness.saves.finish(3) == 3


def test_truncated_save_does_not_advance_stored_index() -> None:
    """A save that completes after one of its entries was truncated must not advance the stored
    index, even if a new entry now has the same index.
    """
    harness = Harness()
    harness.append(1, 1, 2)
    harness.taken()
    harness.log.truncate(2)
    harness.saves.truncated(2)
    harness.append(2, 2)
    assert harness.saves.finish(1) == 0
    assert [(e.term, e.index) for e in harness.taken(term=2).entries] == [(2, 2)]
    assert harness.saves.finish(2) == 2


def test_next_save_resets_journal_after_snapshot() -> None:
    harness = Harness()
    harness.append(1, 1, 2)
    harness.taken()
    harness.log.reset(Position(9, 3))
    harness.saves.reset_log(Position(9, 3))
    harness.append(3, 10)
    assert harness.saves.finish(1) == 0
    save = harness.taken(term=3)
    assert (save.reset, [entry.index for entry in save.entries]) == (Position(9, 3), [10])
    harness.append(3, 11)
    assert harness.taken(term=3).reset is None


def test_tracks_start_time_of_oldest_save() -> None:
    harness = Harness()
    assert harness.saves.age_ms(500) == 0
    for now, index in ((100, 1), (200, 2)):
        harness.append(1, index)
        harness.taken(now=now)
    assert harness.saves.age_ms(500) == 400
    harness.saves.finish(1)
    assert harness.saves.age_ms(500) == 300
    harness.saves.finish(2)
    assert harness.saves.age_ms(500) == 0


def test_rejects_finishing_unissued_save() -> None:
    harness = Harness()
    with pytest.raises(AssertionError, match="never issued"):
        harness.saves.finish(1)
