"""Tests of `Log`, including a property-based comparison with a plain list of entries."""

from collections.abc import Sequence

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftsql.raft.log import Log
from raftsql.raft.messages import ORIGIN, Entry, EntryKind, Position


def entry(index: int, term: int, size: int = 1) -> Entry:
    return Entry(term, index, EntryKind.COMMAND, bytes(size))


def make_log(*terms: int) -> Log:
    log = Log()
    log.append([entry(index, term) for index, term in enumerate(terms, 1)])
    return log


class LogMachine(RuleBasedStateMachine):
    """Applies the same random operations to a `Log` and to a plain list.

    In the list, `entries[i]` has log index i + 1.
    """

    def __init__(self) -> None:
        super().__init__()
        self.entries: list[Entry] = []
        self.disk: list[Entry] = []
        self.log = Log(read=self.read)

    def read(self, first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        assert self.log.base.index < first <= last <= self.log.stored, "read of unstored entries"
        actual = self.disk[first - 1 : last]
        return actual[: max(1, max_bytes // 8)]

    @property
    def last(self) -> int:
        return len(self.entries)

    @rule(sizes=st.lists(st.integers(0, 20), max_size=6), rise=st.integers(0, 3))
    def append(self, sizes: list[int], rise: int) -> None:
        term = self.log.last.term + rise
        new = [entry(self.last + n, term or 1, size) for n, size in enumerate(sizes, 1)]
        self.log.append(new)
        self.entries += new

    @precondition(lambda self: self.last > self.log.committed)
    @rule(data=st.data())
    def truncate(self, data: st.DataObject) -> None:
        first = data.draw(st.integers(self.log.committed + 1, self.last))
        self.log.truncate(first)
        del self.entries[first - 1 :]
        del self.disk[first - 1 :]

    @rule(data=st.data())
    def store(self, data: st.DataObject) -> None:
        self.log.stored = data.draw(st.integers(self.log.stored, self.last))
        self.disk = self.entries[: self.log.stored]

    @rule(data=st.data())
    def commit_and_apply(self, data: st.DataObject) -> None:
        self.log.committed = data.draw(st.integers(self.log.committed, self.last))
        upto = min(self.log.committed, self.log.stored)
        if upto > self.log.applied:
            self.log.applied = data.draw(st.integers(self.log.applied, upto))

    @rule(data=st.data())
    def compact(self, data: st.DataObject) -> None:
        self.log.compact(data.draw(st.integers(0, self.log.applied)))

    @rule(max_bytes=st.integers(0, 40), max_entries=st.integers(0, 8))
    def trim(self, max_bytes: int, max_entries: int) -> None:
        self.log.trim_tail(max_bytes=max_bytes, max_entries=max_entries)

    @rule()
    def release_stored(self) -> None:
        self.log.release_stored()
        unstored = self.last - self.log.stored
        assert not self.log.exceeds(max_bytes=20 * unstored, max_entries=unstored)

    @rule(skip=st.integers(1, 5), rise=st.integers(0, 2))
    def reset(self, skip: int, rise: int) -> None:
        base = Position(self.last + skip, max(1, self.log.last.term + rise))
        skipped = [entry(index, base.term) for index in range(self.last + 1, base.index + 1)]
        self.log.reset(base)
        self.entries += skipped
        self.disk = list(self.entries)

    @rule()
    def restart(self) -> None:
        del self.entries[self.log.stored :]
        base = self.log.base
        runs: list[Position] = []
        for item in self.entries[base.index :]:
            if not runs or runs[-1].term != item.term:
                runs.append(Position(item.index, item.term))
        applied = self.log.applied
        self.log = Log(base=base, runs=runs, last_index=self.last, applied=applied, read=self.read)

    @invariant()
    def terms_match_model(self) -> None:
        log = self.log
        for index in range(-1, self.last + 3):
            known = log.base.index <= index <= self.last
            naive = (self.entries[index - 1].term if index else 0) if known else None
            assert log.term(index) == naive
        end = self.entries[-1] if self.entries else None
        assert log.last == (Position(end.index, end.term) if end else ORIGIN)

    @invariant()
    def slices_match_model(self) -> None:
        log = self.log
        for first in range(log.base.index + 1, self.last + 1):
            for max_entries in (1, 3, 100):
                actual = log.slice(first, self.last, max_bytes=16, max_entries=max_entries)
                assert 1 <= len(actual) <= max_entries
                assert list(actual) == self.entries[first - 1 : first - 1 + len(actual)]

    @invariant()
    def hints_match_linear_search(self) -> None:
        log = self.log
        for index in range(log.base.index, self.last + 2):
            for term in range(log.last.term + 2):
                actual = log.newest_at_most(Position(index, term))
                indexes = range(log.base.index + 1, min(index, self.last) + 1)
                fit = [i for i in indexes if self.entries[i - 1].term <= term]
                assert actual == (log.position(fit[-1]) if fit else log.base)

    @invariant()
    def indexes_are_in_order(self) -> None:
        log = self.log
        assert log.base.index <= log.applied <= log.committed <= log.last.index
        assert log.applied <= log.stored <= log.last.index


TestLogAgainstAList = pytest.mark.slow(LogMachine.TestCase)
TestLogAgainstAList.settings = settings(max_examples=60, stateful_step_count=25)


def test_append_rejects_index_gap() -> None:
    with pytest.raises(AssertionError, match="consecutive"):
        make_log(1).append([entry(3, 1)])


def test_append_rejects_decreasing_term() -> None:
    with pytest.raises(AssertionError, match="must not decrease"):
        make_log(2).append([entry(2, 1)])


def test_truncate_rejects_committed_entry() -> None:
    log = make_log(1, 1, 1)
    log.committed = 2
    with pytest.raises(AssertionError, match="committed entry"):
        log.truncate(2)


def test_compact_rejects_unapplied_or_unstored_entries() -> None:
    log = make_log(1, 1, 1)
    log.committed = log.applied = 2
    with pytest.raises(AssertionError, match="stored"):
        log.compact(2)
    log.stored = 3
    with pytest.raises(AssertionError, match="applied"):
        log.compact(3)


def test_reset_rejects_old_snapshot() -> None:
    log = make_log(1, 1, 1)
    log.committed = 3
    with pytest.raises(AssertionError, match="must be newer"):
        log.reset(Position(3, 1))


def test_rejects_applied_index_beyond_log() -> None:
    with pytest.raises(AssertionError, match="outside the log"):
        Log(runs=[Position(1, 1)], last_index=2, applied=3)


def test_read_without_disk_callback_fails() -> None:
    log = Log(runs=[Position(1, 1)], last_index=1, applied=0)
    with pytest.raises(AssertionError, match="neither in memory nor on disk"):
        log.slice(1, 1, max_bytes=1, max_entries=1)


@pytest.mark.parametrize(
    ("ours", "other", "new_enough"),
    [
        ((), (0, 0), True),
        ((1,), (1, 1), True),
        ((1, 1), (1, 1), False),
        ((1, 1), (1, 2), True),
        ((2,), (9, 1), False),
        ((1, 1, 1), (1, 2), True),
    ],
)
def test_up_to_date_compares_term_then_index(
    ours: tuple[int, ...], other: tuple[int, int], new_enough: bool
) -> None:
    """Raft paper, section 5.4.1. `other` is the other log's (last index, last term)."""
    assert make_log(*ours).up_to_date(Position(*other)) is new_enough


def test_slice_returns_oversized_first_entry() -> None:
    log = Log()
    log.append([entry(1, 1, 500), entry(2, 1, 500)])
    assert len(log.slice(1, 2, max_bytes=10, max_entries=10)) == 1


def test_trim_keeps_unstored_and_unapplied_entries() -> None:
    log = make_log(1, 1, 1, 1)
    log.trim_tail(max_bytes=0, max_entries=0)
    assert len(log.slice(1, 4, max_bytes=100, max_entries=100)) == 4
