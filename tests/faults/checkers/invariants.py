"""Checkers for invariants that need no search: sets, bank, sessions and bounded staleness."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from typing import Any

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.history import Operation, Violation, by_key


def sets(operations: Iterable[Operation], *, current: bool = True) -> list[Violation]:
    """Check a history of grow-only sets, in which `add` inserts a value and `read` returns all.

    A read must not contain duplicates, values that were never added, or values whose `add` failed.
    If `current` is true, a read must also contain every value that was acknowledged before the read
    began.
    """
    violations: list[Violation] = []
    for key, ops in by_key(operations).items():
        added = {op.argument: op for op in ops if op.name == "add"}
        acknowledged = sorted((op for op in added.values() if op.done), key=lambda op: op.end)
        for read in (op for op in ops if op.name == "read" and op.done):
            violations += _check_elements(key, read, added)
            if current:
                seen = set(read.result)
                lost = [
                    op for op in acknowledged if op.end < read.start and op.argument not in seen
                ]
                if lost:
                    message = f"set {key!r} lacks {[op.argument for op in lost][:9]}"
                    violations.append(Violation(message, [lost[0], read]))
    return violations


def _check_elements(key: Any, read: Operation, added: dict[Any, Operation]) -> list[Violation]:
    violations = []
    for value, count in Counter(read.result).items():
        if count > 1:
            violations.append(Violation(f"{value!r} appears {count} times in set {key!r}", [read]))
        if value not in added:
            violations.append(Violation(f"{value!r} in set {key!r} was never added", [read]))
        elif added[value].status is CommitStatus.NEVER:
            message = f"{value!r} is in set {key!r}, but its add failed"
            violations.append(Violation(message, [added[value], read]))
    return violations


def bank(operations: Iterable[Operation], total: int) -> list[Violation]:
    """Check that every `read` returns nonnegative balances that add up to `total`."""
    violations = []
    for read in operations:
        if read.name != "read" or not read.done:
            continue
        if sum(read.result) != total:
            violations.append(
                Violation(f"the balances add up to {sum(read.result)}, not {total}", [read])
            )
        if min(read.result, default=0) < 0:
            violations.append(Violation(f"a balance is negative: {min(read.result)}", [read]))
    return violations


def transfers(
    operations: Iterable[Operation], start: dict[int, int], rows: list[Any], end: dict[int, int]
) -> list[Violation]:
    """Check the final transfer table against the reported outcomes and the final balances.

    `rows` contains (number, source, target, amount) for each recorded transfer.
    """
    transfers_by_id = {op.key: op for op in operations if op.name == "transfer"}
    count = Counter(number for number, *_ in rows)
    violations = []
    for number, op in transfers_by_id.items():
        allowed = {CommitStatus.DONE: {1}, CommitStatus.UNKNOWN: {0, 1}, CommitStatus.NEVER: {0}}[
            op.status
        ]
        if count[number] not in allowed:
            message = f"transfer {number} ({op.status.value}) was applied {count[number]} times"
            violations.append(Violation(message, [op]))
    balances = dict(start)
    for _, source, target, amount in rows:
        balances[source] -= amount
        balances[target] += amount
    if balances != end:
        violations.append(
            Violation(f"the transfers lead to {balances}, but the balances are {end}")
        )
    return violations


def sessions(operations: Iterable[Operation]) -> list[Violation]:
    """Check read-your-writes and monotonic reads for each client.

    A `write` increases the client's own counter to the value of the operation's argument. A `read`
    returns all counters.
    """
    violations = []
    by_client: dict[int, list[Operation]] = {}
    for op in operations:
        by_client.setdefault(op.client, []).append(op)
    for client, ops in by_client.items():
        seen: dict[Any, tuple[int, Operation]] = {}
        for op in ops:
            if not op.done:
                continue
            observed = {client: op.argument} if op.name == "write" else op.result
            if op.name == "read":
                for key, (minimum, source) in seen.items():
                    if observed.get(key, 0) < minimum:
                        value = observed.get(key, 0)
                        message = f"a session saw {key!r} at {minimum}, and then at {value}"
                        violations.append(Violation(message, [source, op]))
            for key, number in observed.items():
                if number > seen.get(key, (-1, op))[0]:
                    seen[key] = (number, op)
    return violations


def staleness(operations: Iterable[Operation], margin: float = 0.0) -> list[Violation]:
    """Check that each `read` observes every write that is older than the read's staleness limit.

    The argument of a `read` is the staleness limit in seconds. The argument of a `write` is the
    new, higher value of the counter. `margin` is the fraction of the limit that is allowed for
    clock drift.
    """
    ops = list(operations)
    writes = sorted((op for op in ops if op.name == "write" and op.done), key=lambda o: o.end)
    ends = [op.end for op in writes]
    highest: list[Operation] = []
    for op in writes:
        higher = not highest or op.argument > highest[-1].argument
        highest.append(op if higher else highest[-1])
    violations = []
    for read in ops:
        if read.name != "read" or not read.done:
            continue
        index = bisect_left(ends, read.start - read.argument * (1 + margin))
        if index and read.result < highest[index - 1].argument:
            age = read.start - highest[index - 1].end
            message = f"a read within {read.argument} s missed a write that was {age:.3f} s old"
            violations.append(Violation(message, [highest[index - 1], read]))
    return violations
