"""Short fault tests with real processes, and tests of the harness. `make faults` runs longer."""

import traceback
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import pytest

from raftsql.engine.errors import Diverged
from raftsql.raft.leader import Leader
from raftsql_driver.local.replica import LocalReplica
from tests.faults import detection
from tests.faults.checkers import logs
from tests.faults.evidence import Evidence
from tests.faults.history import CoverageGap, Violation
from tests.faults.injected_bugs import BUGS, _disable_check_quorum, injected_in_clients
from tests.faults.nemesis import CHILD_FAULTS, FAULTS
from tests.faults.network import bridge, halves, one_way, ring
from tests.faults.networks import network
from tests.faults.report import text, write
from tests.faults.run import Outcome, Run
from tests.faults.schedule import plan, plan_in_turn
from tests.faults.workloads import WORKLOADS
from tests.raft.helpers import leading

SECONDS = 12.0
SEED = 35
"""A seed whose schedule mixes process, power, membership and network faults."""


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_guarantees_hold_under_mixed_faults(tmp_path: Path) -> None:
    with network() as net:
        outcome = Run(SEED, SECONDS, network=net).run()
    assert outcome.violations == [], text(outcome)
    # Check that faults were injected and that every workload made progress.
    assert len(outcome.injected) >= 2
    assert all(item.operations for item in outcome.workloads), text(outcome)
    path = write(outcome, tmp_path)
    assert "no violations" in path.read_text()
    assert path.with_suffix(".html").read_text().count("<rect") > 50


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.nightly
def test_local_reads_keep_guarantees_while_local_node_fails() -> None:
    # The run lasts until every required fault has happened, and reports gaps as violations.
    with network() as net:
        outcome = Run(1, 0.0, network=net, workloads=["local-reads"]).run()
    assert outcome.violations == [], text(outcome)


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.nightly
def test_detects_injected_bug_with_short_witness() -> None:
    # A busy machine runs fewer operations per seed, so it may need more seeds.
    result = detection.find_bug("reads-before-applied", start=1, max_seeds=16)
    assert result.violation is not None, str(result)
    assert len(result.violation.witness) < 20
    assert result.outcome is not None
    assert result.violation.message in text(result.outcome)


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("bug", ["lease-never-expires", "lease-ignores-pauses"])
@pytest.mark.nightly
def test_finds_injected_lease_bug_with_default_reads(bug: str) -> None:
    result = detection.find_bug(bug, max_seeds=4)
    assert result.violation is not None, str(result)
    assert result.violation.witness, "the violation must come from the linearizability checker"


@pytest.mark.parametrize("name", BUGS)
def test_injected_bug_patches_existing_code(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as patches:
        monkeypatch.setattr("tests.faults.injected_bugs._patches", patches)
        BUGS[name].install()
    assert set(BUGS[name].faults) <= set(FAULTS)
    assert set(BUGS[name].workloads) <= set(WORKLOADS)


def test_leader_keeps_role_without_quorum_when_check_is_disabled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with ExitStack() as patches:
        monkeypatch.setattr("tests.faults.injected_bugs._patches", patches)
        _disable_check_quorum()
        cluster = leading(1, 2, 3)
        cluster.advance(5_000, paused=(2, 3))
    assert isinstance(cluster[1].role, Leader)


def test_schedule_depends_only_on_seed() -> None:
    assert plan(7, 60.0) == plan(7, 60.0)
    assert plan(7, 60.0) != plan(8, 60.0)


@pytest.mark.parametrize("seed", range(30))
def test_faults_of_same_layer_never_overlap(seed: int) -> None:
    schedule = plan(seed, 60.0)
    assert schedule
    assert all(
        scheduled.at + scheduled.duration <= 60.0
        for scheduled in schedule
        if scheduled.duration > 3.5
    )
    for item in schedule:
        for other in schedule:
            if item is not other and FAULTS[item.fault].layer == FAULTS[other.fault].layer:
                assert item.at + item.duration <= other.at or other.at + other.duration <= item.at


def test_schedules_only_requested_faults() -> None:
    assert {scheduled.fault for scheduled in plan(1, 120.0, ["kill", "isolate"])} == {
        "kill",
        "isolate",
    }


@pytest.mark.parametrize("seconds", [0.0, 60.0])
def test_plan_in_turn_begins_with_every_fault(seconds: float) -> None:
    kinds = ["isolate", "kill", "pause"]
    schedule = plan_in_turn(1, seconds, kinds)
    assert sorted(scheduled.fault for scheduled in schedule[:3]) == kinds
    assert all(a.at + a.duration < b.at for a, b in pairwise(schedule))


def test_driver_bug_is_removed_after_run() -> None:
    original = LocalReplica._is_fresh
    with injected_in_clients("local-read-skips-freshness"):
        assert LocalReplica._is_fresh is not original
    assert LocalReplica._is_fresh is original


def search(evidence: Evidence, *failures: Violation) -> detection.Detection:
    """Search for `evidence` in runs that fail with one violation each."""
    runs = [Outcome(seed, "", SECONDS, [], violations=[v]) for seed, v in enumerate(failures, 1)]
    return detection._first_violation("bug", "", evidence, runs, len(runs))


@pytest.mark.parametrize("evidence", Evidence, ids=lambda evidence: evidence.name)
def test_failure_without_evidence_does_not_count_as_detection(evidence: Evidence) -> None:
    result = search(
        evidence,
        CoverageGap("no restore"),
        Violation("the run was aborted: TimeoutError"),
        Violation("the replicas could not be compared: no node responded"),
        Violation("register 1 could not be checked: too many states"),
        Violation("unexpected OperationalError: leadership was lost"),
    )
    assert result.violation is None


def test_violation_of_another_guarantee_does_not_count_as_detection() -> None:
    lost, stale = Violation("set 0 lacks [31]"), Violation("register 1 is not linearizable")
    assert search(Evidence.NOT_LINEARIZABLE, lost, stale).seed == 2


def test_divergence_in_node_log_is_a_violation() -> None:
    log = "".join(traceback.format_exception(Diverged("a statement changes different rows")))
    (violation,) = logs.violations({1: "this node is leader in term 2", 2: log})
    assert Evidence.DIVERGENCE.is_shown_by(violation)


def test_default_plan_stays_within_the_drift_bound() -> None:
    planned = {scheduled.fault for scheduled in plan(1, 3_600.0)}
    local = WORKLOADS["local-reads"].required_faults
    assert set(FAULTS) - planned == {"stalled leader clock", "replace node", *local, *CHILD_FAULTS}


def test_partitions_cut_expected_links() -> None:
    assert halves([1, 2, 3], 1) == {(1, 2), (2, 1), (1, 3), (3, 1)}
    assert one_way(2, [1, 2, 3]) == {(2, 1), (2, 3)}
    assert bridge([1, 2, 3], 2) == {(1, 3), (3, 1)}
    assert bridge([1, 2, 3, 4, 5], 3) == halves([1, 2, 4, 5], 2)
    assert ring([1, 2, 3]) == {(1, 3), (2, 1), (3, 2)}
    assert ring([1, 2, 3, 4]) == {(1, 3), (3, 1), (2, 4), (4, 2)}
