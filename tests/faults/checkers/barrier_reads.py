"""Checkers for the histories of the local-reads and spread-reads workloads.

The database holds one counter, which is stored in several rows and only increases. The result of a
`write` or a `restore` is the counter's new value. The result of a `read` is the list of the
distinct values in the rows. The argument of a stale read is its `max_staleness` in seconds. A
`barrier` has no result. Each client uses one connection.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from math import inf
from typing import Final

from tests.faults.history import CoverageGap, Operation, Violation

LOCAL: Final = "the local replica"
"""The value of `Operation.node` for a read that ran in the client's process."""
MIN_LOCAL_READS: Final = 10
"""Minimum number of local reads of each client that reads."""
MIN_LOCAL_FRACTION: Final = 0.1
"""Minimum fraction of each client's successful reads that must be local."""
MAX_READS_PER_CHANGE: Final = 200
"""Maximum mean number of consecutive spread reads on one node. Faults often leave only one."""


def check(operations: Iterable[Operation], margin: float = 0.0) -> list[Violation]:
    """Check all guarantees. `margin` is the fraction of `max_staleness` allowed for clock drift."""
    done = [op for op in operations if op.done]
    changes = _Changes(done)
    return [
        *_mixed_rows(done),
        *_sessions(done),
        *_barriers(done, changes),
        *_staleness(done, changes, margin),
    ]


def _value(operation: Operation) -> int:
    return int(min(operation.result) if operation.name == "read" else operation.result)


class _Changes:
    """The acknowledged writes and restores."""

    def __init__(self, done: list[Operation]) -> None:
        changes = [op for op in done if op.name in ("write", "restore")]
        changes.sort(key=lambda op: op.end)
        self._ends = [op.end for op in changes]
        self._newest = list(accumulate(changes, lambda a, b: max(a, b, key=_value)))

    def missed_by(self, read: Operation, before: float) -> Operation | None:
        """Return a change that was acknowledged before a given time and that `read` lacks."""
        count = bisect_left(self._ends, before)
        if count and _value(read) < _value(self._newest[count - 1]):
            return self._newest[count - 1]
        return None


def _mixed_rows(done: list[Operation]) -> Iterator[Violation]:
    for read in done:
        if read.name == "read" and len(read.result) > 1:
            yield Violation("a read returned rows of different database states", [read])


def _sessions(done: list[Operation]) -> Iterator[Violation]:
    """Check read-your-writes and monotonic reads."""
    newest: dict[int, Operation] = {}
    for op in done:
        if op.name == "barrier":
            continue
        source = newest.setdefault(op.client, op)
        if _value(op) > _value(source):
            newest[op.client] = op
        elif op.level == "session" and _value(op) < _value(source):
            yield Violation(
                f"a session read is older than its connection's earlier {source.name}", [source, op]
            )


def _barriers(done: list[Operation], changes: _Changes) -> Iterator[Violation]:
    barriers: dict[int, Operation] = {}
    for op in done:
        if op.name == "barrier":
            barriers[op.client] = op
        elif (
            op.level == "session"
            and (barrier := barriers.get(op.client))
            and (missed := changes.missed_by(op, barrier.start))
        ):
            message = f"a read missed a {missed.name} that was acknowledged before its barrier"
            yield Violation(message, [missed, barrier, op])


def _staleness(done: list[Operation], changes: _Changes, margin: float) -> Iterator[Violation]:
    for read in (op for op in done if op.level == "stale"):
        if missed := changes.missed_by(read, read.start - read.argument * (1 + margin)):
            age = read.start - missed.end
            yield Violation(
                f"a read within {read.argument} s missed a {missed.name} that was {age:.3f} s old",
                [missed, read],
            )


def spread_coverage(operations: Sequence[Operation]) -> list[CoverageGap]:
    """Check that the reads were spread, because reads on one node would pass `check` too."""
    nodes = [op.node for op in operations if op.done and op.name == "read"]
    changes = sum(before != after for before, after in pairwise(nodes))
    if changes < len(nodes) // MAX_READS_PER_CHANGE:
        return [CoverageGap(f"the node changed only {changes} times in {len(nodes)} reads")]
    return []


def local_coverage(operations: Sequence[Operation], installs: Sequence[float]) -> list[CoverageGap]:
    """Check that a history exercises local reads enough for `check` to be meaningful.

    `installs` contains the times at which the local node installed a snapshot.
    """
    done = [op for op in operations if op.done]
    reads = [op for op in done if op.name == "read"]
    local = [op for op in reads if op.node == LOCAL]
    gaps = []
    for client in sorted({op.client for op in operations if op.name in ("read", "barrier")}):
        count, total = (sum(op.client == client for op in ops) for ops in (local, reads))
        if count < max(MIN_LOCAL_READS, MIN_LOCAL_FRACTION * total):
            gaps.append(f"only {count} of the {total} reads of client {client} ran locally")
    if not installs:
        gaps.append("the local node installed no snapshot")
    elif not any(read.start > min(installs) for read in local):
        gaps.append("no read ran locally after a snapshot was installed")
    restored_at = min((op.end for op in done if op.name == "restore"), default=inf)
    barriers = [op for op in done if op.name == "barrier" and op.start > restored_at]
    if restored_at == inf:
        gaps.append("no restore was acknowledged")
    elif not any(r.client == b.client and r.start > b.end for b in barriers for r in local):
        gaps.append("no read ran locally after a restore and a barrier")
    return [CoverageGap(gap) for gap in gaps]
