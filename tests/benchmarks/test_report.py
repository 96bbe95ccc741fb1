"""The documentation matches the committed results, and shows losses and failures."""

from __future__ import annotations

import pytest

from benchmarks import report
from benchmarks.results import (
    DELAYED,
    ETCD,
    LOGIN,
    LOGIN_CONCURRENT,
    LOOPBACK,
    OWN_DISKS,
    PUBLISHED,
    RAFTSQL,
    ROOT,
    RQLITE,
    RQLITE_RAW,
    Cell,
    Disruption,
    Results,
)

RUNS = {"today": {"Cores": "2", "Turns": "3 of 1 s"}}


def cell(scenario: str, system: str, *values: float, **fields: str) -> Cell:
    return Cell(scenario, LOOPBACK, system, "today", values=list(values), **fields)


@pytest.mark.parametrize("page", report.PAGES)
def test_page_is_up_to_date(page: str) -> None:
    expected = report.render(page, Results.load(PUBLISHED))
    assert (ROOT / page).read_text() == expected, "run `make bench-docs`"


def test_own_disks_replace_shared_disk_except_in_the_comparison() -> None:
    def vacuum(setup: str, run: str, pause: float) -> Cell:
        seen = Disruption(9, 0.1, pause, 0, 0, 0)
        return Cell("availability-vacuum", setup, RAFTSQL, run, disruption=seen)

    cells = [vacuum(LOOPBACK, "old", 0.5), vacuum(OWN_DISKS, "new", 2.5)]
    results = Results({"old": {"Commit": "aaa"}, "new": {"Commit": "bbb"}}, cells)
    latest, comparison = report.availability(results), report.pauses(results)
    assert "| own | 0.1 | **2.5** | 0 |" in latest
    assert "| 0.1 / 0.5 / 0 |" in comparison
    assert ("aaa" in latest, "bbb" in latest) == (False, True)
    assert ("aaa" in comparison, "bbb" in comparison) == (True, False)


def test_summary_shows_one_network_with_failures_and_faster_rqlite_client() -> None:
    def delayed(system: str, *values: float, error: str = "") -> Cell:
        return Cell("insert-1", DELAYED, system, "today", values=list(values), error=error)

    cells = [
        cell("insert-1", RAFTSQL, 5_000),
        delayed(RAFTSQL, 100, 200, 900),
        delayed(RQLITE, 150),
        delayed(RQLITE_RAW, 300),
        delayed(ETCD, error="timeout"),
    ]
    assert "| 200 | 300 | failed |\n" in report.summary(Results(RUNS, cells))


def test_transactions_table_shows_checkout_once_both_modes_are_measured() -> None:
    cells = [cell("django-checkout", LOGIN, 70)]
    assert report.transactions(Results(RUNS, cells)) == report.NOT_MEASURED
    cells.append(cell("django-checkout", LOGIN_CONCURRENT, 90))
    assert "| loopback | 70 | 90 | 0.0% |" in report.transactions(Results(RUNS, cells))


def test_difficult_clients_table_shows_endless_pause_and_failed_requests() -> None:
    figures = {"write_pause": None, "rolled_back": 0, "failures": 7}
    seen = Cell(
        "difficult-vanish-migration", LOOPBACK, LOGIN, "today", elections=1, figures=figures
    )
    table = report.difficult(Results(RUNS, [seen]))
    for row in "| over 20 | n/a |", "| no | n/a |", "| 7 | n/a |", "| 1 | n/a |":
        assert row in table


def test_rerun_replaces_only_its_own_cells() -> None:
    kept = [cell("ycsb-b", RAFTSQL, 1), Cell("ycsb-a", DELAYED, RAFTSQL, "today")]
    results = Results(RUNS, [cell("ycsb-a", RAFTSQL, 1), cell("ycsb-a", ETCD, 1), *kept])
    results.replace([new := cell("ycsb-a", RAFTSQL, 2)])
    assert results.cells == [*kept, new]


def test_large_table_shows_elections_and_failed_writes() -> None:
    backup, join = cell("large-backup", RAFTSQL, 100), cell("large-join", RAFTSQL, 50)
    backup.elections = 0
    join.elections, join.failed_writes = 1, 2
    *_, backup_row, join_row = report.large(Results(RUNS, [backup, join])).splitlines()
    assert backup_row.endswith("| 0 | no |")
    assert join_row.endswith("| 2 | **yes** |")


@pytest.mark.parametrize(("samples", "p99_ms"), [(0, None), (99, None), (100, 99), (1000, 990)])
def test_p99_needs_enough_samples(samples: int, p99_ms: int | None) -> None:
    measured = cell("tpc-c", RAFTSQL)
    measured.set_latencies([ms / 1000 for ms in range(samples, 0, -1)])
    assert measured.p99_ms == p99_ms
