"""A linearizability checker for registers.

The checker uses Wing and Gong's search with Lowe's memoization, as Porcupine does. The search picks
an operation that may be linearized next, checks its result against the register's value, and
backtracks when no operation fits. A search state consists of the set of linearized operations and
the register's value. No state is visited twice.

Each key is checked separately, because linearizability is compositional. An indeterminate operation
(one with an unknown outcome) may take effect at any time after it starts, or never.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.history import NEVER_ENDED, Operation, Violation, by_key

MAX_STATES: Final = 2_000_000
"""Maximum number of search states per key.

A search that exceeds the limit is reported as a violation.
"""

IMPOSSIBLE: Final = object()

UNSEEN: Final = object()
"""A placeholder for any value that no operation observed."""


class SearchLimitExceeded(Exception):
    """The search exceeded `MAX_STATES`."""


def apply_operation(value: Any, operation: Operation) -> Any:
    """Return the register's value after an operation, or IMPOSSIBLE if the operation's result
    contradicts `value`.

    A `read` returns the value, and a `write` sets it. A `swap` is a compare-and-swap that takes
    (expected, new) and returns whether it succeeded.
    """
    match operation.name:
        case "read":
            return value if operation.result == value else IMPOSSIBLE
        case "write":
            return operation.argument
        case "swap":
            expected, new = operation.argument
            if operation.done and operation.result != (value == expected):
                return IMPOSSIBLE
            return new if value == expected else value
    raise ValueError(f"unknown register operation: {operation.name}")


def relevant(operations: Iterable[Operation]) -> list[Operation]:
    """Drop failed operations and indeterminate reads, which don't constrain the register."""
    return [
        op
        for op in operations
        if op.done or (op.status is CommitStatus.UNKNOWN and op.name != "read")
    ]


def is_linearizable(operations: list[Operation], initial: Any = None) -> bool:
    """Return whether the history of one register is linearizable. Written values must be unique.

    An indeterminate write whose value was never observed can only matter as the reason why a swap
    failed. Each such write would double the number of states, so the search omits these writes. An
    omitted write is used only when it is needed to explain a failed swap.
    """
    ops = relevant(operations)
    seen = {op.result for op in ops if op.name == "read"}
    seen |= {op.argument[0] for op in ops if op.name == "swap"}
    unseen = [op for op in ops if not op.done and _written(op) not in seen]
    writes = sorted(op.start for op in unseen if op.name == "write")
    swaps: dict[Any, float] = {}
    for op in unseen:
        if op.name == "swap":  # For each expected value, the earliest swap suffices.
            expected = op.argument[0]
            swaps[expected] = min(op.start, swaps.get(expected, NEVER_ENDED))
    excluded = set(map(id, unseen))
    ops = sorted((op for op in ops if id(op) not in excluded), key=lambda op: op.start)
    required = sum(1 << index for index, op in enumerate(ops) if op.done)
    visited: set[tuple[int, Any, int]] = set()
    # A frame is (bit set of linearized operations, value, unseen writes used, candidates).
    stack = [(0, initial, 0, _candidates(ops, 0))]
    while stack:
        linearized, value, used, candidates = stack[-1]
        if linearized & required == required:
            return True
        if not candidates:
            stack.pop()
            continue
        index = candidates.pop()
        op = ops[index]
        new_value = apply_operation(value, op)
        if new_value is IMPOSSIBLE:
            if op.name != "swap" or op.result:
                continue
            last = min(other.end for n, other in enumerate(ops) if not linearized >> n & 1)
            if swaps.get(value, NEVER_ENDED) > last:
                if used == len(writes) or writes[used] > last:
                    continue
                used += 1
            new_value = UNSEEN
        elif not op.done and new_value == value:
            continue  # An indeterminate operation without an effect can be left out.
        state = (linearized | 1 << index, new_value, used)
        if state in visited:
            continue
        visited.add(state)
        if len(visited) > MAX_STATES:
            raise SearchLimitExceeded(
                f"{len(ops)} operations on one key exceeded {MAX_STATES} states"
            )
        stack.append((*state, _candidates(ops, state[0])))
    return not required


def _written(operation: Operation) -> Any:
    return operation.argument if operation.name == "write" else operation.argument[1]


def _candidates(ops: list[Operation], linearized: int) -> list[int]:
    """Return the operations that may be linearized next, ordered from least to most likely.

    An operation qualifies if no other pending operation ended before it began.
    """
    candidates: list[int] = []
    first_end = float("inf")
    index = _first_pending(linearized)
    while index < len(ops):
        op = ops[index]
        if op.start > first_end:
            break
        if not linearized >> index & 1:
            candidates.append(index)
            first_end = min(first_end, op.end)
        index += 1
    # Try indeterminate operations last, because they are never required.
    return sorted(candidates, key=lambda index: (not ops[index].done, ops[index].end), reverse=True)


def _first_pending(linearized: int) -> int:
    return (~linearized & linearized + 1).bit_length() - 1


def violations(operations: Iterable[Operation], initial: Any = None) -> list[Violation]:
    """Return one violation, with a minimized history, for each key that is not linearizable."""
    violations = []
    for key, ops in by_key(operations).items():
        try:
            linearizable = is_linearizable(ops, initial)
        except SearchLimitExceeded as error:
            violations.append(Violation(f"register {key!r} could not be checked: {error}", ops))
            continue
        if not linearizable:
            violations.append(
                Violation(f"register {key!r} is not linearizable", shortest(ops, initial))
            )
    return violations


def shortest(operations: list[Operation], initial: Any = None) -> list[Operation]:
    """Shrink a history that is not linearizable, keeping the violation.

    The function tries these removals in order: a suffix of the history, all failed swaps, all
    operations on a group of values, and individual reads. None of these removals can introduce a
    new violation. Removing a single write could, because reads of its value would become invalid.
    """
    kept = _shortest_invalid_prefix(relevant(operations), initial)
    kept = _remove_if_still_invalid(
        kept, [op for op in kept if op.name == "swap" and op.result is False], initial
    )
    for values in _value_groups(kept):
        kept = _remove_if_still_invalid(kept, [op for op in kept if touched(op) & values], initial)
    for op in list(kept):
        if op.name == "read":
            kept = _remove_if_still_invalid(kept, [op], initial)
    return kept


def _shortest_invalid_prefix(operations: list[Operation], initial: Any) -> list[Operation]:
    """Return the shortest prefix of the history that is not linearizable.

    Writes that are still in flight at the end of the prefix become indeterminate.
    """
    ends = sorted(op.end for op in operations if op.done)
    low, high = 0, len(ends) - 1
    while low < high:
        middle = (low + high) // 2
        if is_linearizable(_prefix(operations, ends[middle]), initial):
            low = middle + 1
        else:
            high = middle
    return _prefix(operations, ends[low]) if ends else operations


def _prefix(operations: list[Operation], instant: float) -> list[Operation]:
    prefix = []
    for op in operations:
        if op.end <= instant:
            prefix.append(op)
        elif op.start < instant and op.name != "read":
            prefix.append(replace(op, end=NEVER_ENDED, status=CommitStatus.UNKNOWN, result=None))
    return prefix


def touched(operation: Operation) -> set[Any]:
    """Return the values that an operation wrote, read or expected."""
    if operation.name == "read":
        return {operation.result}
    if operation.name == "write":
        return {operation.argument}
    return set(operation.argument)


def _value_groups(operations: list[Operation]) -> list[set[Any]]:
    """Group the values that are connected by swaps.

    The values of a group can only be removed from a history together.
    """
    groups: list[set[Any]] = []
    for op in operations:
        own = touched(op)
        joined = [group for group in groups if group & own]
        groups = [group for group in groups if not group & own]
        groups.append(own.union(*joined))
    # No operation wrote the initial value, so its group can't be removed.
    return [group for group in groups if None not in group]


def _remove_if_still_invalid(
    operations: list[Operation], without: list[Operation], initial: Any
) -> list[Operation]:
    """Remove the operations in `without` if the history stays invalid without them."""
    excluded = set(map(id, without))
    fewer = [op for op in operations if id(op) not in excluded]
    try:
        return operations if not excluded or is_linearizable(fewer, initial) else fewer
    except SearchLimitExceeded:
        return operations
