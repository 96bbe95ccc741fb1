"""Tests of the reports: write pauses, violations, and tables that summarize several runs."""

from pathlib import Path

import pytest

from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.history import Operation, Violation
from tests.faults.lifecycle import Event, EventKind, Phase
from tests.faults.report import summary, text, write
from tests.faults.results import WritePause, is_alone, load, result_of
from tests.faults.run import FaultRecord, Outcome
from tests.faults.totals import Totals
from tests.faults.workloads.registers import Registers

EVENTS = (
    *(Event(-3.0, node, EventKind.STARTED) for node in (1, 2, 3)),
    *(Event(-2.0, node, EventKind.SERVING) for node in (1, 2, 3)),
    Event(-2.0, 1, EventKind.VOTERS, "1,2,3"),
    Event(-1.0, 1, EventKind.LEADER, "2"),
    Event(2.1, 1, EventKind.STOPPED),
    Event(3.0, 1, EventKind.STARTED),
    Event(3.5, 1, EventKind.SERVING),
    Event(4.0, 2, EventKind.LEADER, "3"),
)
"""The events of a three-node cluster whose leader is killed."""


def outcome_with_writes(*writes: float) -> Outcome:
    """Return the outcome of a run with register writes at the given times."""
    registers = Registers(1)
    for at in writes:
        registers.history.operations.append(
            Operation(0, "write", 1, at, at - 0.01, at, CommitStatus.DONE)
        )
    return Outcome(1, "none", 10.0, [], events=list(EVENTS), workloads=[registers])


EVERY_SECOND = (1.0, 2.0, 4.5, 5.0, 6.0, 7.0, 8.0, 9.0, 10.0)


def test_attributes_write_pause_to_fault() -> None:
    outcome = outcome_with_writes(*EVERY_SECOND)
    outcome.injected = [
        FaultRecord("kill", 2.1, 3.0, "node 1"),
        FaultRecord("isolate", 7.5, 8.0, ""),
    ]
    result = result_of(outcome)
    assert [round(item.pause.seconds, 2) for item in result.faults] == [2.5, 1.0]
    assert "longest write pause 2.50 s (electing 1.90, resuming 0.60)" in summary(result)


def test_recovery_time_excludes_downtime_and_startup() -> None:
    outcome = outcome_with_writes(1.0, 2.0, 6.0, 7.0, 8.0, 9.0, 10.0)
    outcome.injected = [FaultRecord("kill all", 2.1, 3.0, "")]
    outcome.events += [Event(2.1, 2, EventKind.STOPPED), Event(3.0, 2, EventKind.STARTED)]
    outcome.events += [Event(3.8, 2, EventKind.SERVING), Event(4.5, 2, EventKind.LEADER, "4")]
    outcome.events.sort(key=lambda event: event.at)
    (impact,) = result_of(outcome).faults
    assert impact.pause.seconds == 4.0
    assert round(impact.pause.time_in(Phase.DOWN), 2) == 0.9
    assert round(impact.pause.time_in(Phase.STARTING), 2) == 0.5, "two of three are a majority"
    assert round(impact.recovery_time, 2) == 2.6


def test_detects_overlapping_faults() -> None:
    outcome = outcome_with_writes(*EVERY_SECOND)
    kill, pause = FaultRecord("kill", 2.0, 3.0, ""), FaultRecord("pause", 2.5, 3.0, "")
    outcome.injected = [kill, pause, later := FaultRecord("kill", 6.0, 7.0, "")]
    assert [is_alone(item, outcome) for item in (kill, pause, later)] == [False, False, True]


def test_reports_violation_in_text_and_html(tmp_path: Path) -> None:
    outcome = outcome_with_writes(*EVERY_SECOND)
    outcome.injected = [FaultRecord("kill", 2.1, 3.0, "node 1")]
    outcome.violations = [
        Violation("register 7 is not <linearizable>", outcome.workloads[0].history.operations[:2])
    ]
    outcome.logs = {2: "log of node 2"}
    path = write(outcome, tmp_path)
    report = path.read_text()
    assert "register 7 is not <linearizable>" in report
    assert report.count("client 0: write") == 2
    html = path.with_suffix(".html").read_text()
    assert "register 7 is not &lt;linearizable&gt;" in html
    assert html.count("<svg") == 2
    assert "kill, 2.10 to 3.00 s" in html
    assert "node 3" in html
    assert "Violations: 1" in html
    assert (tmp_path / "seed-1-node2.log").read_text() == "log of node 2"


def test_truncates_long_list_of_violations() -> None:
    outcome = outcome_with_writes(1.0)
    outcome.violations = [Violation(f"violation {number}") for number in range(50)]
    assert "and 30 more" in text(outcome)


def test_summarizes_saved_results_in_tables(tmp_path: Path) -> None:
    for seed, pause in enumerate((1.0, 2.0, 3.0)):
        outcome = outcome_with_writes(1.0, 2.0, 2.0 + pause, 6.0, 7.0, 8.0, 9.0, 10.0)
        outcome.seed = seed
        outcome.injected = [FaultRecord("kill", 2.1, 2.2, "")]
        write(outcome, tmp_path / f"{seed}")
    results = load(tmp_path)
    phases = {"down": 0.0, "partitioned": 0.0, "starting": 0.0, "electing": 1.9, "resuming": 1.1}
    assert results[2].faults[0].pause == WritePause(2.0, 5.0, phases)
    report = str(Totals(results))
    assert "3 rounds, 0.5 minutes under load, 24 operations, 3 faults, 0 violations" in report
    assert "| 3 | none | 8 | 8 | 1 | 2.00 s (electing 1.90, resuming 0.10) | 2.00 s | 0 |" in report
    assert "| registers | 24 | 24 | 0 | 0 |" in report
    assert "| kill | 3 | 2.00 s, 3.00 s | 0.00, 0.00, 1.90, 1.10 | 2.00 s, 3.00 s |" in report


@pytest.mark.parametrize(("inline", "is_enough"), [(10, False), (80, True)])
def test_totals_require_a_share_of_inline_writes(inline: int, is_enough: bool) -> None:
    outcome = Outcome(1, "none", 10.0, [], executed=100, inline=inline)
    totals = Totals([result_of(outcome)])
    assert f"{inline}% of the writes" in str(totals)
    assert totals.covers_inline_path is is_enough
