"""A linearizability checker for append-only lists.

Every value is written once, and the result of a write is the value's position in the list. The
oracle reconstructs each list from the responses, and checks every response against that list:

- No acknowledged value is lost, and no value appears twice.
- No value appears whose write definitely failed or was never invoked.
- A read returns a prefix of the list. The prefix includes every value that was acknowledged, or
  returned by another read, before the read began.

Responses are recorded when the node produces them, without network delay. The oracle therefore
enforces a stricter real-time order than a client could observe. The oracle does not depend on Raft.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field


@dataclass(slots=True)
class KnownList:
    """The part of one key's list that responses have revealed."""

    values: list[int | None] = field(default_factory=list)
    """The values by position, with None at positions that have not been observed."""
    min_length: int = 0
    """Minimum number of values that a read beginning now must return."""


class Oracle:
    """The known list of every key, and the outcome of every write."""

    def __init__(self) -> None:
        self.known: dict[int, KnownList] = {}
        self.written: dict[int, int] = {}
        """The key of every value whose write was invoked."""
        self.failed: set[int] = set()
        """Values whose writes were reported as definitely failed."""
        self.acknowledged: dict[int, int] = {}
        """The list position of every acknowledged value."""
        self.reads = 0

    def invoked(self, key: int, value: int) -> None:
        """Record the invocation of a write."""
        assert value not in self.written, "the simulator must write each value only once"
        self.written[value] = key

    def acked(self, key: int, value: int, position: int) -> None:
        """Record that a write was acknowledged with a 1-based list position."""
        assert value not in self.failed, f"client: {value} failed, and then was acknowledged"
        first_position = self.acknowledged.setdefault(value, position)
        assert first_position == position, (
            f"client: {value} was applied twice, at {first_position} and {position}"
        )
        known = self._key(key)
        self._learn(key, known, position, value)
        known.min_length = max(known.min_length, position)

    def definitely_failed(self, key: int, value: int) -> None:
        """Record that a write has failed and can never be applied."""
        assert value not in self.acknowledged, f"client: {value} was acknowledged, and then failed"
        assert value not in self._key(key).values, f"client: {value} failed but was read"
        self.failed.add(value)

    def begin_read(self, key: int) -> int:
        """Return the minimum number of values that a read beginning now must return."""
        return self._key(key).min_length

    def end_read(self, key: int, min_length: int, values: Sequence[int]) -> None:
        """Check the result of a read against the `min_length` that `begin_read` returned."""
        self.reads += 1
        assert len(values) >= min_length, (
            f"client: stale read of key {key}: it returned {len(values)} values, but {min_length} "
            "were known before it began"
        )
        known = self._key(key)
        self._compare(key, known, values)
        known.min_length = max(known.min_length, len(values))

    def end(self, lists: Mapping[int, Sequence[int]]) -> None:
        """Check a node's final `lists` against all responses, after all operations have
        finished.
        """
        for key, known in self.known.items():
            values = lists.get(key, ())
            assert len(values) >= known.min_length, (
                f"client: acknowledged values of key {key} are lost"
            )
            self._compare(key, known, values)
            assert len(set(values)) == len(values), f"client: key {key} has a duplicate value"
        for value, position in self.acknowledged.items():
            assert lists[self.written[value]][position - 1] == value, f"client: {value} is lost"

    def _key(self, key: int) -> KnownList:
        known = self.known.get(key)
        if known is None:
            known = self.known[key] = KnownList()
        return known

    def _compare(self, key: int, known: KnownList, values: Sequence[int]) -> None:
        common = min(len(values), len(known.values))
        if tuple(known.values[:common]) != tuple(values[:common]):
            for position in range(common):
                self._learn(key, known, position + 1, values[position])
        for position in range(common, len(values)):
            self._learn(key, known, position + 1, values[position])

    def _learn(self, key: int, known: KnownList, position: int, value: int) -> None:
        while len(known.values) < position:
            known.values.append(None)
        before = known.values[position - 1]
        if before == value:
            return
        assert before is None, (
            f"client: position {position} of key {key} is both {before} and {value}"
        )
        assert self.written.get(value) == key, f"client: {value} was never written to key {key}"
        assert value not in self.failed, f"client: {value} definitely failed but was read"
        known.values[position - 1] = value
