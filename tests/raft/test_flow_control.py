"""The decisions of flow control. The replica simulator checks that they keep the backlog small."""

import pytest

from raftsql.raft.flow_control import (
    APPLY_BATCH_MS,
    MAX_DELAY_MS,
    MAX_SLOWDOWN,
    TARGET_BACKLOG_MS,
    UNLIMITED,
    WINDOW_MS,
    ApplyMeter,
    DelayReason,
    Pace,
    Throttle,
    choose_pace,
)
from raftsql.raft.messages import Impairment
from raftsql.raft.progress import Progress


class Follower:
    """Applies batches on a virtual clock."""

    def __init__(self) -> None:
        self.meter = ApplyMeter()
        self.now = self.applied = 0

    def apply(self, entries: int, *, ms: int, waiting: int = 0) -> None:
        self.meter.begin(self.now, leaves_entries=waiting > 0)
        self.now += ms
        self.applied += entries
        self.meter.finish(self.now, entries, index=self.applied, unapplied=waiting, continues=False)

    def pace_us(self, unapplied: int) -> int:
        return self.meter.pace_us(self.now, unapplied)


@pytest.fixture
def overloaded() -> Follower:
    """A follower that needs 10 ms for each entry, and has a backlog."""
    follower = Follower()
    for _ in range(3):
        follower.apply(5, ms=50, waiting=100)
    return follower


def test_pace_is_the_followers_speed_at_the_target_backlog(overloaded: Follower) -> None:
    at_target = TARGET_BACKLOG_MS // 10
    assert overloaded.pace_us(at_target) == 10_000
    assert 0 < overloaded.pace_us(0) < 10_000 < overloaded.pace_us(2 * at_target)
    assert overloaded.pace_us(10**9) == MAX_SLOWDOWN * 10_000


def test_times_each_part_of_a_split_batch() -> None:
    meter = ApplyMeter()
    meter.begin(0, leaves_entries=False)
    for now in 900, 950, 1_000:
        meter.finish(now, 5, index=now, unapplied=100, continues=True)
    assert meter.pace_us(1_000, TARGET_BACKLOG_MS // 10) == 10_000


def test_batches_that_are_cut_short_for_another_reason_are_measured() -> None:
    follower = Follower()
    for _ in range(3):
        follower.apply(1, ms=10, waiting=100)
    assert follower.pace_us(100)


def test_follower_that_keeps_up_asks_for_nothing() -> None:
    follower = Follower()
    for _ in range(10):
        follower.apply(200, ms=90)
    assert follower.pace_us(200) == 0
    assert follower.meter.entry_us == 450


def test_fixed_cost_of_a_batch_is_no_overload() -> None:
    meter = ApplyMeter()
    for now in range(0, 1_000, 100):
        meter.begin(now, leaves_entries=False)
        meter.finish(now + 100, 10, index=now + 10, unapplied=50, continues=False)
    assert meter.pace_us(1_000, 50) == 0


def test_follower_stops_asking_once_it_is_mostly_idle(overloaded: Follower) -> None:
    for _ in range(3 * WINDOW_MS // 60):
        overloaded.now += 40
        overloaded.apply(2, ms=20)
    assert overloaded.pace_us(2) == 0


def test_follower_keeps_asking_while_its_pace_keeps_it_just_busy(overloaded: Follower) -> None:
    for _ in range(100):
        overloaded.now += 20
        overloaded.apply(1, ms=100)
        assert overloaded.pace_us(0) > 0


def test_one_long_write_does_not_slow_the_writes_behind_it() -> None:
    follower = Follower()
    follower.apply(1, ms=7_000, waiting=1_400)
    assert follower.pace_us(1_400) == 0
    follower.apply(1, ms=0, waiting=1_399)
    assert follower.pace_us(1_399) == 0


def test_series_of_long_writes_is_measured() -> None:
    follower = Follower()
    for waiting in range(5, 8):
        follower.apply(1, ms=1_200, waiting=waiting)
    assert follower.pace_us(7) >= 1_200_000


def test_missed_entries_set_no_pace_but_later_ones_do() -> None:
    follower = Follower()
    follower.meter.missed_index = 10
    for _ in range(10):
        follower.apply(1, ms=600, waiting=1_000)
        assert (follower.pace_us(1_000), follower.meter.entry_us) == (0, 0)
    follower.apply(50, ms=50, waiting=950)
    assert follower.pace_us(950) == MAX_SLOWDOWN * 1_000


def test_follower_stops_asking_while_it_makes_no_progress(overloaded: Follower) -> None:
    overloaded.meter.begin(overloaded.now, leaves_entries=True)
    overloaded.now += 2 * WINDOW_MS
    assert overloaded.pace_us(10_000) == 0


VOTERS = [1, 2, 3, 4, 5]
LEARNER = 6
ABSURD = 2**64 - 1


def peer(
    pace_us: int, applied: int = 0, impairment: Impairment = Impairment.NONE, *, entry_us: int = 0
) -> Progress:
    return Progress(
        1, 0, applied=applied, impairment=impairment, pace_us=pace_us, entry_us=entry_us
    )


def behind(entry_us: int) -> Progress:
    return peer(MAX_SLOWDOWN * entry_us, impairment=Impairment.BEHIND, entry_us=entry_us)


def test_follows_fastest_follower_that_can_serve() -> None:
    idle = peer(0, impairment=Impairment.BEHIND)
    assert choose_pace({2: peer(900, 9), 3: peer(500), 4: idle}, VOTERS) == Pace(3, 500)


def test_follows_most_advanced_follower_if_none_can_serve() -> None:
    peers = {2: peer(900, 9, Impairment.BEHIND), 3: peer(0, 2, Impairment.STUCK)}
    assert choose_pace(peers, VOTERS) == Pace(2, 900)


def test_follows_remaining_follower_although_no_failover_is_possible() -> None:
    assert choose_pace({2: peer(900)}, VOTERS) == Pace(2, 900)
    assert choose_pace({}, VOTERS) == UNLIMITED


def test_learner_is_no_successor_unless_it_is_the_only_follower() -> None:
    assert choose_pace({2: peer(900), LEARNER: peer(0)}, VOTERS) == Pace(2, 900)
    assert choose_pace({LEARNER: behind(900)}, [1]) == Pace(LEARNER, 1_800)


@pytest.mark.parametrize("member", [3, LEARNER])
@pytest.mark.parametrize("best_pace_us", [1_000, 500, 0], ids=["saturated", "paced", "keeps up"])
def test_leaves_a_third_to_member_that_is_behind(member: int, best_pace_us: int) -> None:
    peers = {2: peer(best_pace_us, entry_us=1_000), member: behind(1_100)}
    assert choose_pace(peers, VOTERS) == Pace(member, 1_500, DelayReason.CATCHING_UP)


def test_room_is_steady_although_batches_of_best_follower_vary() -> None:
    """On a cold cache, one batch may find its pages in memory, and the next wait for a sync."""
    best, paces = Follower(), []
    for ms in [25, 50, 75] * 100:
        best.apply(5, ms=ms)
        peers = {2: peer(0, entry_us=best.meter.entry_us), LEARNER: behind(10_500)}
        paces.append(choose_pace(peers, VOTERS).entry_us)
    assert all(14_000 < pace < 16_000 for pace in paces[30:])


def test_follower_soon_forgets_a_long_write() -> None:
    follower = Follower()
    follower.apply(1, ms=60_000)
    for _ in range(WINDOW_MS // 100):
        follower.now += 99
        follower.apply(1, ms=1)
    assert follower.meter.entry_us == 1_000


def test_member_that_has_caught_up_keeps_its_room_if_it_is_a_little_slower() -> None:
    peers = {2: peer(500, entry_us=1_000), 3: peer(1_200, entry_us=1_200)}
    assert choose_pace(peers, VOTERS) == Pace(3, 1_200, DelayReason.SLOW_SUCCESSOR)


def test_small_batches_of_best_follower_do_not_enlarge_the_room() -> None:
    peers = {2: peer(0, entry_us=4_000), 3: behind(1_000)}
    assert choose_pace(peers, VOTERS) == Pace(3, 1_500, DelayReason.CATCHING_UP)


def test_member_that_cannot_catch_up_slows_nobody() -> None:
    peers = {2: peer(1_000, entry_us=1_000), 3: behind(1_500)}
    assert choose_pace(peers, VOTERS) == Pace(2, 1_000)


def test_member_that_makes_no_progress_slows_nobody() -> None:
    stalled = peer(0, impairment=Impairment.BEHIND, entry_us=1_000)
    assert choose_pace({2: peer(0, entry_us=1_000), 3: stalled}, VOTERS).entry_us == 0


@pytest.mark.parametrize("impairment", Impairment)
@pytest.mark.parametrize("entry_us", [0, 1, 1_000, ABSURD])
def test_absurd_report_takes_at_most_a_third(impairment: Impairment, entry_us: int) -> None:
    absurd = peer(ABSURD, ABSURD, impairment, entry_us=entry_us)
    assert choose_pace({2: peer(1_000, entry_us=1_000), 3: absurd}, VOTERS).entry_us <= 1_500


def test_throttle_gives_each_entry_its_time_and_accounts_for_the_delay() -> None:
    throttle, pace, now = Throttle(), Pace(2, 10_000), 5_000
    assert throttle.admits(now, UNLIMITED, last_index=0)
    assert throttle.cause_of_delay(now) is None
    for index in range(1, 101):
        throttle.record_proposal(now)
        if not throttle.admits(now, pace, index):
            assert throttle.retry_at is not None
            now = throttle.retry_at
            throttle.record_delay(now)
            assert throttle.admits(now, pace, index)
    assert now == 5_000 + 100 * 10 - APPLY_BATCH_MS
    assert throttle.delayed_ms == {(2, DelayReason.SLOW_SUCCESSOR): now - 5_000}
    assert throttle.cause_of_delay(now) == pace
    assert throttle.cause_of_delay(now + 2 * MAX_DELAY_MS) is None


@pytest.mark.parametrize(("took_ms", "delay_ms"), [(600, MAX_DELAY_MS), (4_000, 4_000)])
def test_longest_delay_follows_the_write_and_grows_with_it(took_ms: int, delay_ms: int) -> None:
    throttle, pace = Throttle(), Pace(2, ABSURD)
    assert throttle.admits(0, pace, last_index=0)
    throttle.record_proposal(took_ms)
    assert not throttle.admits(took_ms, pace, last_index=1)
    assert throttle.retry_at == took_ms + delay_ms


def test_limits_batch_to_target_backlog() -> None:
    assert UNLIMITED.limit_batch(2_000) == 2_000
    assert Pace(2, 10_000).limit_batch(2_000) == TARGET_BACKLOG_MS // 10
    assert Pace(2, 900 * TARGET_BACKLOG_MS).limit_batch(2_000) == 2
    assert Pace(2, 2**64 - 1).limit_batch(2_000) == 1
