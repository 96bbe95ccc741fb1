"""Runs a sample of the replica simulations.

To run more seeds, use `python -m tests.simulator.replicas --seeds 1000`.
"""

from collections import Counter

import pytest

from raftsql.replica.write_queue.lock import Purpose
from raftsql.replica.write_queue.scheduled_transaction import ScheduledTransaction
from tests.simulator.replicas.injected_bugs import (
    BUGS,
    DEFAULT_SEED,
    KNOWN_SEEDS,
    SCENARIOS,
    find_bug,
)
from tests.simulator.replicas.simulation import Scenario, simulate
from tests.simulator.replicas.slow_followers import Comeback
from tests.support.marks import sample
from tests.support.overlap import assert_overlap_reached

pytestmark = pytest.mark.timeout(600)  # Simulations are slow on a busy machine.

SEEDS = (*range(1, 31), 39, 41, 59)

CORRUPTION_SEEDS = (4, 5, 7, 8, 12, 15, 23, 26, 38, 70, 202, 30199)


@pytest.mark.parametrize("seed", sample(SEEDS[:12], 2))
def test_guarantees_hold_under_random_faults(seed: int) -> None:
    outcome = simulate(seed)
    assert outcome.failure is None, (
        f"{outcome.failure}\npython -m tests.simulator.replicas --seed {seed}\n{outcome.details}"
    )


@pytest.mark.parametrize("seed", sample(range(1, 7), 2))
def test_guarantees_hold_when_writes_are_split_into_chunks(seed: int) -> None:
    outcome = simulate(seed, chunked=True)
    assert outcome.failure is None, outcome.details


@pytest.mark.parametrize("seed", sample((6, 12, 81, 110), 1))
def test_guarantees_hold_when_nodes_restart_with_other_builds(seed: int) -> None:
    outcome = simulate(seed, mixed=True)
    assert outcome.failure is None, outcome.details


@pytest.mark.parametrize("seed", sample((6, 1, 4, 12), 1))
def test_guarantees_hold_with_corruption_and_other_builds(seed: int) -> None:
    outcome = simulate(seed, mixed=True, corrupt=True)
    assert outcome.failure is None, outcome.details


@pytest.mark.slow
def test_flow_control_bounds_the_backlog_of_slow_followers() -> None:
    """The seeds have three and five voters, near and distant links, and one fast follower."""
    outcomes = [simulate(seed, slow=True) for seed in (1, 4, 5, 11, 15, 22, 23, 60, 374, 413, 480)]
    assert {outcome.seed: outcome.failure for outcome in outcomes if outcome.failure} == {}
    assert {outcome.throttled for outcome in outcomes} == {True, False}
    assert {outcome.comeback for outcome in outcomes} == {*Comeback}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 4, 21, 32])
def test_keeps_writing_and_hands_over_with_uneven_costs(seed: int) -> None:
    """With the two seeds of the directed scenarios, these cover each episode and cluster size."""
    outcome = simulate(seed, scenario=Scenario.UNEVEN_COSTS)
    assert outcome.failure is None, outcome.details


@pytest.mark.slow
def test_guarantees_hold_and_clients_make_progress_for_many_seeds() -> None:
    outcomes = [simulate(seed) for seed in SEEDS]
    assert {outcome.seed: outcome.failure for outcome in outcomes if outcome.failure} == {}
    # In a few simulations, nodes crash too often for any write to succeed.
    assert sum(outcome.counts > 0 for outcome in outcomes) >= 0.8 * len(outcomes)
    assert min(sum(o.transactions for o in outcomes), sum(o.reads for o in outcomes)) > 500
    assert {each for outcome in outcomes for each in outcome.mixed_commits} == {*Purpose} - {
        Purpose.VACUUM
    }
    assert_overlap_reached(sum((outcome.overlap for outcome in outcomes), Counter[str]()))
    assert sum(outcome.vacuums for outcome in outcomes) > 5
    maintenance = {ending for outcome in outcomes for ending in outcome.maintenance}
    assert maintenance >= {"handover", "vacuum"}
    endings = sum((outcome.concurrent_commits for outcome in outcomes), Counter[str]())
    assert set(endings) == {
        "succeeded",
        "conflicted",
        "aborted",
        "unknown and applied",
        "unknown and not applied",
    }


def test_final_check_waits_for_verification_that_has_just_begun() -> None:
    outcome = simulate(72, corrupt=True)
    assert outcome.failure is None, outcome.details


@pytest.mark.slow
def test_repairs_corrupted_node_without_violating_guarantees() -> None:
    """The corrupted node may be a follower or the leader.

    A corrupted leader needs an operator, who sometimes keeps the data of a stuck follower.
    """
    outcomes = [simulate(seed, corrupt=True) for seed in CORRUPTION_SEEDS]
    for outcome in outcomes:
        assert outcome.failure is None, f"seed {outcome.seed}: {outcome.details}"
    assert sum(outcome.repairs > 0 for outcome in outcomes) > len(outcomes) / 2
    assert any(outcome.repairs and not outcome.interventions for outcome in outcomes)
    assert any(outcome.forced_replays for outcome in outcomes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "seed"),
    sorted({(s, KNOWN_SEEDS.get(bug, DEFAULT_SEED)) for bug, s in SCENARIOS.items()}, key=str),
)
def test_guarantees_hold_in_directed_scenario(scenario: Scenario, seed: int) -> None:
    """A scenario that failed without its bug would appear to detect the bug."""
    outcome = simulate(seed, scenario=scenario)
    assert outcome.failure is None, outcome.details


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [Scenario.LEADER_CRASH_IN_VACUUM, Scenario.STOP_IN_VACUUM])
def test_interrupted_vacuum_finishes(scenario: Scenario) -> None:
    outcome = simulate(DEFAULT_SEED, scenario=scenario)
    assert outcome.failure is None, outcome.details
    assert outcome.maintenance["vacuum"]


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_detects_injected_bug(name: str) -> None:
    assert find_bug(name) is not None


def test_rejects_injected_bug_that_uses_missing_attribute(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a rename breaks a bug's patch, the resulting error must not count as detecting the bug."""

    def stale(self: ScheduledTransaction) -> None:
        self.old_name  # type: ignore[attr-defined]  # noqa: B018

    monkeypatch.setitem(BUGS, "stale", (ScheduledTransaction, "lock_granted", stale))
    with pytest.raises(AssertionError, match="'stale' no longer matches"):
        find_bug("stale")


@pytest.mark.slow
def test_same_seed_produces_same_history() -> None:
    first, second = simulate(7), simulate(7)
    assert (first.digest, first.counts, first.reads) == (
        second.digest,
        second.counts,
        second.reads,
    )
