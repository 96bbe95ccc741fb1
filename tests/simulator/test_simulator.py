"""Runs a sample of the Raft simulations, and tests the simulator itself.

To run more seeds, use `make simulate SEEDS=10000`.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulator import settings
from tests.simulator.injected_bugs import BUGS, find_bug
from tests.simulator.run import simulate
from tests.support.marks import nightly, sample

pytestmark = pytest.mark.timeout(600)  # Simulations are slow on a busy machine.

ROOT = Path(__file__).parents[2]
SEEDS_PER_TEST = 25
FIRST_SEEDS = range(1, 301, SEEDS_PER_TEST)
QUICK_BUGS = [
    "acknowledges_before_sync",
    "change_before_first_commit",
    "commits_old_terms_by_counting",
    "half_counts_as_majority",
    "hung_leader_stays",
    "late_responses_ignored",
    "leader_counts_unsynced_entries",
    "lost_snapshot_stalls",
    "no_pre_vote",
    "truncates_without_conflict",
    "votes_before_sync",
]
"""Injected bugs that the first few seeds detect. `make mutants` checks all bugs."""


@pytest.mark.parametrize("start", [*sample(FIRST_SEEDS[:2]), *nightly(*FIRST_SEEDS[2:])])
def test_invariants_hold_under_random_faults(start: int) -> None:
    outcomes = [simulate(seed) for seed in range(start, start + SEEDS_PER_TEST)]
    assert [f"seed {o.seed}: {o.failure}" for o in outcomes if o.failure] == []
    assert sum(outcome.commits for outcome in outcomes) > SEEDS_PER_TEST, "too few commits"


@pytest.mark.slow
def test_invariants_hold_when_machines_are_suspended() -> None:
    outcomes = [simulate(seed, suspend=True) for seed in range(1, 1 + SEEDS_PER_TEST)]
    assert [f"seed {o.seed}: {o.failure}" for o in outcomes if o.failure] == []


@pytest.mark.slow
def test_elects_leader_when_all_nodes_have_apply_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with an apply backlog normally lets other nodes campaign first.

    If all nodes have a backlog, one node must still win the election.
    """
    original = settings._random_limits
    no_backlog = {"max_lag_ms": -1}
    monkeypatch.setattr(settings, "_random_limits", lambda rng: original(rng) | no_backlog)
    outcomes = [simulate(seed) for seed in range(1, 1 + SEEDS_PER_TEST)]
    assert [f"seed {o.seed}: {o.failure}" for o in outcomes if o.failure] == []


def test_same_seed_produces_same_history() -> None:
    assert [simulate(seed) for seed in (5, 6)] == [simulate(seed) for seed in (5, 6)]


def test_different_seeds_have_different_histories() -> None:
    assert len({simulate(seed).digest for seed in range(1, 6)}) == 5


@pytest.mark.e2e
def test_history_does_not_depend_on_hash_seed() -> None:
    script = "from tests.simulator.run import simulate; print(simulate(11), simulate(12))"
    outputs = {
        subprocess.run(
            [sys.executable, "-c", script],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("0", "1", "4711")
    }
    assert len(outputs) == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK_BUGS)
def test_detects_injected_bug(name: str) -> None:
    assert find_bug(name, start=1, max_seeds=60).seed is not None


@pytest.mark.slow
def test_injected_bug_is_removed_after_block() -> None:
    with BUGS["truncates_without_conflict"].inject():
        assert any(simulate(seed).failure for seed in range(1, 10))
    assert not any(simulate(seed).failure for seed in range(1, 10))
