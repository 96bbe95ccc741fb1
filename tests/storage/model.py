"""A simple model of the journal, and steps that can be applied to both the model and a journal.

Steps are relative to the model's current state, so every sequence of steps is valid.
"""

from dataclasses import dataclass, replace
from pathlib import Path

from raftsql.raft.messages import ORIGIN, Entry, EntryKind, HardState, Position
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal

DIRECTORY = Path("/node/journal")
SEGMENT_BYTES = 4096


@dataclass(frozen=True)
class Append:
    """Save `count` new entries, which overwrite the last `replaced` entries of the log."""

    count: int
    payload_bytes: int
    replaced: int = 0
    new_term: bool = False


@dataclass(frozen=True)
class Vote:
    """Save a higher term and a vote, without entries."""


@dataclass(frozen=True)
class Compact:
    """Compact this percentage of the log."""

    percent: int


@dataclass(frozen=True)
class Reset:
    """Reset the journal to the index that is `ahead` entries past the end of the log.

    `ahead` may be negative.
    """

    ahead: int


@dataclass(frozen=True)
class Reopen:
    """Close and reopen the journal."""


NO_STATE = HardState(0, 0)
Step = Append | Vote | Compact | Reset | Reopen


@dataclass(frozen=True)
class Model:
    """The expected contents of a journal."""

    state: HardState = NO_STATE
    base: Position = ORIGIN
    entries: tuple[Entry, ...] = ()

    @property
    def last(self) -> Position:
        if not self.entries:
            return self.base
        return Position(self.entries[-1].index, self.entries[-1].term)

    def after(self, step: Step) -> Model:
        """Return the model after applying `step`."""
        match step:
            case Append():
                return self._appended(step)
            case Vote():
                return replace(self, state=HardState(self.state.term + 1, self.state.term % 3))
            case Compact(percent):
                compacted = len(self.entries) * percent // 100
                if compacted == 0:
                    return self
                upto = self.entries[compacted - 1]
                base = Position(upto.index, upto.term)
                return replace(self, base=base, entries=self.entries[compacted:])
            case Reset(ahead):
                index = max(self.base.index + 1, self.last.index + ahead)
                term = self.state.term + 1
                return Model(HardState(term, 0), Position(index, term), ())
            case Reopen():
                return self

    def _appended(self, step: Append) -> Model:
        kept = self.entries[: max(0, len(self.entries) - step.replaced)]
        new_term = step.new_term or step.replaced > 0 or self.state.term == 0
        state = HardState(self.state.term + 1, 1) if new_term else self.state
        first = self.base.index + len(kept) + 1
        new_entries = tuple(
            Entry(state.term, index, EntryKind(index % 3), payload(index, step.payload_bytes))
            for index in range(first, first + step.count)
        )
        return Model(state, self.base, kept + new_entries)


def payload(index: int, size: int) -> bytes:
    """Return a payload that differs for each index and, like real payloads, contains zeros."""
    return (b"%d\0\0\xff" % index * (size // 4 + 1))[:size]


def apply_step(journal: Journal, before: Model, step: Step) -> Model:
    """Apply a step to a journal that matches `before`, and return the updated model."""
    after = before.after(step)
    match step:
        case Append():
            kept = max(0, len(before.entries) - step.replaced)
            journal.save(after.state, after.entries[kept:])
        case Vote():
            journal.save(after.state, [])
        case Compact():
            journal.compact(after.base)
        case Reset():
            journal.reset(after.base, after.state)
        case Reopen():
            journal.close()
    return after


def opened(files: Files) -> Journal:
    return Journal.open(DIRECTORY, files, segment_bytes=SEGMENT_BYTES)


def contents(journal: Journal) -> Model:
    """Return a journal's contents as a `Model`.

    Also check that the journal reports the correct first entry of each term.
    """
    entries: list[Entry] = []
    while (first := journal.base.index + len(entries) + 1) <= journal.last.index:
        entries += journal.read(first, journal.last.index, 700)
    model = Model(journal.state, journal.base, tuple(entries))
    assert model.last == journal.last
    runs = [
        Position(entry.index, entry.term)
        for offset, entry in enumerate(entries)
        if offset == 0 or entries[offset - 1].term != entry.term
    ]
    assert journal.runs() == runs
    return model
