"""Tests of the clock that timestamps commands when the nodes' system clocks disagree."""

from raftsql.replica.cluster_clock import ClusterClock

NOW = 1_800_000_000_000
YEAR = 365 * 86_400_000


class Machine:
    """A node's fake clocks. `others` holds the offset of each peer's clock in milliseconds."""

    def __init__(self, *others: int) -> None:
        self.wall, self.monotonic = NOW, 5_000
        self.clock = ClusterClock(lambda: self.wall * 1_000_000, lambda: self.monotonic * 1_000_000)
        for node, ahead in enumerate(others, 2):
            self.clock.observe(node, NOW + ahead)

    def pass_ms(self, ms: int) -> None:
        self.wall += ms
        self.monotonic += ms


def test_uses_system_clock_within_tolerance() -> None:
    machine = Machine(3_000, 5_000)
    machine.pass_ms(700)
    assert machine.clock.now_ms() == NOW + 700


def test_uses_median_after_jump_until_clock_is_corrected() -> None:
    machine = Machine(10, 20)
    machine.wall += 10 * YEAR
    machine.pass_ms(100)
    assert machine.clock.now_ms() == NOW + 120
    assert machine.clock.offset_ms == 10 * YEAR - 20
    machine.wall -= 10 * YEAR
    assert machine.clock.now_ms() == NOW + 100
    assert not machine.clock.is_wrong


def test_detects_clock_that_was_wrong_at_startup() -> None:
    machine = Machine(-YEAR, -YEAR)
    assert machine.clock.now_ms() == NOW - YEAR


def test_ignores_one_wrong_peer() -> None:
    assert Machine(0, 10 * YEAR).clock.now_ms() == NOW
    assert Machine(0, -10 * YEAR).clock.now_ms() == NOW


def test_uses_earlier_of_two_conflicting_clocks() -> None:
    assert Machine(10 * YEAR).clock.now_ms() == NOW
    assert Machine(-10 * YEAR).clock.now_ms() == NOW - 10 * YEAR


def test_ignores_unreachable_peers() -> None:
    machine = Machine(-YEAR, -YEAR)
    machine.clock.forget(2)
    machine.clock.forget(3)
    assert machine.clock.now_ms() == NOW
