"""A short run of the whole suite, with real processes: the long ones are `make faults`."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftsql.raft.leader import Leader
from tests.faults import hunt
from tests.faults.faults import FAULTS
from tests.faults.network import bridge, halves, one_way, ring
from tests.faults.networks import network
from tests.faults.planted import _never_give_up
from tests.faults.report import text, write
from tests.faults.run import Run
from tests.faults.schedule import plan
from tests.faults.workloads import WORKLOADS
from tests.raft.helpers import leading

SECONDS = 12.0
SEED = 35
"""A sleep, a power failure, a newcomer, a majority that is shifted, a partition."""


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_every_promise_is_kept_under_mixed_faults(tmp_path: Path) -> None:
    with network() as net:
        outcome = Run(SEED, SECONDS, network=net).run()
    assert outcome.violations == [], text(outcome)
    # It was a fight, and things were done by everybody.
    assert len(outcome.struck) >= 2
    assert all(one.operations for one in outcome.workloads), text(outcome)
    path = write(outcome, tmp_path)
    assert "no violations" in path.read_text()
    assert path.with_suffix(".html").read_text().count("<rect") > 50


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_planted_bug_is_found_and_told_by_a_short_story() -> None:
    # A busy machine does less in a seed's time, and then needs more of them.
    catch = hunt.planted("reads-before-applied", start=1, bound=16)
    assert catch.violation is not None, str(catch)
    assert len(catch.violation.story) < 20
    assert catch.outcome is not None
    assert catch.violation.what in text(catch.outcome)


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("bug", ["lease-without-end", "lease-ignores-pauses"])
def test_finds_injected_lease_bug_with_default_reads(bug: str) -> None:
    catch = hunt.planted(bug, bound=4)
    assert catch.violation is not None, str(catch)
    assert catch.violation.story, "the violation must come from the linearizability checker"


def test_a_leader_under_a_planted_bug_of_reads_leads_on_without_a_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Leader, "tick", Leader.tick)  # It is put back at the end.
    _never_give_up()
    cluster = leading(1, 2, 3)
    cluster.advance(5_000, paused=(2, 3))
    assert isinstance(cluster[1].role, Leader)


def test_a_plan_follows_from_its_seed_alone() -> None:
    assert plan(7, 60.0) == plan(7, 60.0)
    assert plan(7, 60.0) != plan(8, 60.0)


@pytest.mark.parametrize("seed", range(30))
def test_a_plan_ends_in_peace_and_no_layer_is_struck_twice_at_once(seed: int) -> None:
    strikes = plan(seed, 60.0)
    assert strikes
    assert all(strike.at + strike.lasts <= 60.0 for strike in strikes if strike.lasts > 3.5)
    for one in strikes:
        for other in strikes:
            if one is not other and FAULTS[one.fault].layer == FAULTS[other.fault].layer:
                assert one.at + one.lasts <= other.at or other.at + other.lasts <= one.at


def test_only_the_faults_that_were_asked_for_are_planned() -> None:
    assert {strike.fault for strike in plan(1, 120.0, ["kill", "isolate"])} == {"kill", "isolate"}


def test_default_plan_stays_within_the_drift_bound() -> None:
    planned = {strike.fault for strike in plan(1, 3_600.0)}
    assert set(FAULTS) - planned == {"stalled leader clock"}


def test_partitions_cut_what_their_names_say() -> None:
    assert halves([1, 2, 3], 1) == {(1, 2), (2, 1), (1, 3), (3, 1)}
    assert one_way(2, [1, 2, 3]) == {(2, 1), (2, 3)}
    assert bridge([1, 2, 3], 2) == {(1, 3), (3, 1)}
    assert bridge([1, 2, 3, 4, 5], 3) == halves([1, 2, 4, 5], 2)
    assert ring([1, 2, 3]) == {(1, 3), (2, 1), (3, 2)}
    assert ring([1, 2, 3, 4]) == {(1, 3), (3, 1), (2, 4), (4, 2)}


def test_every_workload_names_its_promise_and_its_levels() -> None:
    for name, workload in WORKLOADS.items():
        assert workload.name == name
        assert workload.promise
        assert workload.levels


def test_every_fault_says_what_it_is() -> None:
    assert len(FAULTS) >= 20
    assert all(fault.story and fault.layer for fault in FAULTS.values())
