"""Tests of the linearizability checker, with handwritten and random histories."""

import random
from typing import Any

import pytest

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.checkers import registers
from tests.faults.checkers.registers import is_linearizable, shortest, violations
from tests.faults.history import NEVER_ENDED, Operation


def done(
    start: float, end: float, name: str, argument: Any = None, result: Any = None
) -> Operation:
    return Operation(0, name, "k", argument, start, end, CommitStatus.DONE, result)


def write(start: float, end: float, value: int) -> Operation:
    return done(start, end, "write", value)


def read(start: float, end: float, value: int | None) -> Operation:
    return done(start, end, "read", result=value)


def swap(start: float, end: float, expected: int, new: int, succeeded: bool) -> Operation:
    return done(start, end, "swap", (expected, new), succeeded)


def unknown(start: float, value: int) -> Operation:
    return Operation(0, "write", "k", value, start)


def indeterminate_swap(start: float, expected: int, new: int) -> Operation:
    return Operation(0, "swap", "k", (expected, new), start)


VALID = {
    "empty": [],
    "a read of the initial value": [read(0, 1, None)],
    "a read after a write": [write(0, 1, 1), read(2, 3, 1)],
    "a read concurrent with a write may see it": [write(0, 3, 1), read(1, 2, 1)],
    "a read concurrent with a write may miss it": [write(0, 3, 1), read(1, 2, None)],
    "concurrent writes may be in any order": [
        write(0, 9, 1), write(0, 9, 2), read(10, 11, 1),
    ],
    "an indeterminate write happened": [unknown(0, 1), read(5, 6, 1)],
    "an indeterminate write never happened": [unknown(0, 1), read(5, 6, None)],
    "an indeterminate write happened late": [unknown(0, 1), read(5, 6, None), read(7, 8, 1)],
    "a successful swap": [write(0, 1, 1), swap(2, 3, 1, 2, True), read(4, 5, 2)],
    "a failed swap": [write(0, 1, 1), swap(2, 3, 7, 2, False), read(4, 5, 1)],
    "the first of two indeterminate swaps happened": [
        write(0, 1, 1), indeterminate_swap(2, 1, 2), swap(3, 4, 1, 3, False),
        indeterminate_swap(5, 1, 4),
    ],
    "a failed write": [
        Operation(0, "write", "k", 1, 0, 1, CommitStatus.NEVER), read(2, 3, None),
    ],
    "an indeterminate read": [write(0, 1, 1), Operation(0, "read", "k", None, 2)],
}  # fmt: skip


def _has_linearization(pending: list[Operation], value: Any = None) -> bool:
    """Return whether a linearization exists, by trying all orders."""
    if not any(op.done for op in pending):
        return True
    last = min(op.end for op in pending)
    for op in pending:
        new_value = registers.apply_operation(value, op)
        others = [other for other in pending if other is not op]
        if (
            op.start <= last
            and new_value is not registers.IMPOSSIBLE
            and _has_linearization(others, new_value)
        ):
            return True
    return False


@pytest.mark.slow
def test_agrees_with_brute_force_search() -> None:
    valid = 0
    for seed in range(2_000):
        rng = random.Random(seed)
        history: list[Operation] = []
        for value in range(1, 8):
            start = rng.uniform(0, 10)
            end, other = start + rng.uniform(0, 4), rng.randrange(value + 1) or None
            kind = rng.choice(["write", "unknown", "unknown swap", "read", "swap"])
            history.append({
                "write": write(start, end, value),
                "unknown": unknown(start, value),
                "unknown swap": Operation(0, "swap", "k", (other or 0, value), start),
                "read": read(start, end, other),
                "swap": swap(start, end, other or 0, value, rng.random() < 0.3),
            }[kind])  # fmt: skip
        linearizable = _has_linearization(registers.relevant(history))
        assert is_linearizable(history) == linearizable
        valid += linearizable
    assert 200 < valid < 1_800


def test_many_indeterminate_writes_stay_within_state_limit() -> None:
    indeterminate = [unknown(0, 100 + number) for number in range(60)]
    stale = [write(0, 1, 1), write(2, 3, 2), read(4, 5, 1)]
    assert is_linearizable([*indeterminate, *stale[:2]])
    assert not is_linearizable([*indeterminate, *stale])


INVALID = {
    "a stale read": [write(0, 1, 1), write(2, 3, 2), read(4, 5, 1)],
    "a lost write": [write(0, 1, 1), read(2, 3, None)],
    "a value that was never written": [write(0, 1, 1), read(2, 3, 9)],
    "nonmonotonic reads": [write(0, 9, 1), read(1, 2, 1), read(3, 4, None)],
    "readers that disagree on the order": [
        write(0, 1, 1), write(2, 9, 2), read(3, 4, 2), read(5, 6, 1),
    ],
    "a failed write that was read": [
        Operation(0, "write", "k", 1, 0, 1, CommitStatus.NEVER), read(2, 3, 1),
    ],
    "an indeterminate write that is read and then lost": [
        unknown(0, 1), read(5, 6, 1), read(7, 8, None),
    ],
    "a read from the future": [read(0, 1, 1), write(2, 3, 1)],
    "two successful swaps of the same value": [
        write(0, 1, 1), swap(2, 3, 1, 2, True), swap(4, 5, 1, 3, True),
    ],
    "a swap that should have succeeded": [write(0, 1, 1), swap(2, 3, 1, 2, False)],
    "a write that is applied twice": [
        write(0, 1, 1), write(2, 3, 2), read(4, 5, 2), read(6, 7, 1),
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", VALID)
def test_accepts_linearizable_history(name: str) -> None:
    assert violations(VALID[name]) == []


@pytest.mark.parametrize("name", INVALID)
def test_detects_nonlinearizable_history(name: str) -> None:
    (violation,) = violations(INVALID[name])
    assert violation.witness
    assert not is_linearizable(violation.witness)


def random_history(seed: int, count: int, *, clients: int = 6) -> list[Operation]:
    """Generate a linearizable history in which a few operations are indeterminate."""
    rng, value, ops, idle_at = random.Random(seed), None, [], [0.0] * clients
    for new in range(count):
        client = min(range(clients), key=idle_at.__getitem__)
        start = idle_at[client] + rng.random()
        instant, end = start + rng.random(), start + 1 + rng.random() * 3
        name = rng.choice(["read", "read", "write", "swap"])
        argument = {"read": None, "write": new, "swap": (value, new)}[name]
        ops.append(
            (instant, Operation(client, name, new // 150, argument, start, end, CommitStatus.DONE))
        )
        idle_at[client] = end
    values: dict[int, Any] = {}
    for _, op in sorted(ops, key=lambda pair: pair[0]):
        value = values.get(op.key)
        if op.name == "swap":
            op.argument = (value if rng.random() < 0.5 else -1, op.argument[1])
            op.result = op.argument[0] == value
        elif op.name == "read":
            op.result = value
        values[op.key] = registers.apply_operation(value, op)
        if rng.random() < 0.02:
            op.status, op.end, op.result = CommitStatus.UNKNOWN, NEVER_ENDED, None
    return [op for _, op in ops]


@pytest.mark.slow
def test_checks_large_history_with_indeterminate_operations() -> None:
    assert violations(random_history(1, 10_000)) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_detects_single_wrong_result_with_short_witness(seed: int) -> None:
    operations = random_history(seed, 300)
    reads = [op for op in operations if op.name == "read" and op.done and op.result]
    random.Random(seed).choice(reads).result = -7
    (violation,) = violations(operations)
    assert len(violation.witness) < 20


def test_stale_read_shrinks_to_two_writes_and_read() -> None:
    noise = [write(n, n + 0.5, n) for n in range(10, 40)]
    noise += [read(n + 0.6, n + 0.7, n) for n in range(10, 40)]
    witness = shortest([*noise, write(50, 51, 50), write(52, 53, 52), read(54, 55, 50)])
    assert [op.name for op in witness] == ["write", "write", "read"]


def test_rejects_unknown_operation() -> None:
    with pytest.raises(ValueError, match="unknown register operation"):
        registers.apply_operation(None, done(0, 1, "increment"))
