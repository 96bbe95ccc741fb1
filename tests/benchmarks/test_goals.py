"""Evaluation of performance goals as met, missed or not measured."""

from benchmarks.goals import GOALS, Goal, Results, markdown, table, to_json
from benchmarks.results import OURS, Row


def row(workload: str, by: str, rate: float, *, p50: float = 0.0, p99: float = 0.0) -> Row:
    return Row(workload, by, 3 if by == OURS else 2, rate, p50=p50, p99=p99)


def statuses(*rows: Row) -> dict[str, str]:
    return {one["goal"]: one["status"] for one in to_json(rows, 3)}


def test_ratio_is_raftsql_rate_divided_by_peer_rate() -> None:
    figures = Results([row("insert", OURS, 300.0), row("insert", "etcd", 200.0)], 3)
    assert figures.ratio("insert", "etcd") == 1.5
    assert figures.ratio("insert", "rqlite") is None


def test_lower_latency_is_better() -> None:
    figures = Results([row("insert", OURS, 1, p50=0.5), row("insert", "etcd", 1, p50=2.0)], 3)
    assert figures.latency_ratio("insert", "etcd") == 4.0


def test_clusters_of_different_sizes_are_not_compared() -> None:
    other = Row("insert", OURS, 5, 999.0)
    figures = Results([row("insert", OURS, 300.0), other, row("insert", "etcd", 100.0)], 3)
    assert figures.ratio("insert", "etcd") == 3.0


def test_unmeasured_goal_is_neither_met_nor_missed() -> None:
    assert set(statuses().values()) == {"not measured"}


def test_goal_is_met_or_missed_by_measured_value() -> None:
    inserts = "64 clients' inserts vs. PostgreSQL"
    tail = "64 clients' inserts: p99 divided by median"
    name = "insert, 64 clients"
    met = statuses(row(name, OURS, 200.0, p50=4.0, p99=7.9), row(name, "postgresql", 200.0))
    assert (met[inserts], met[tail]) == ("met", "met")
    missed = statuses(row(name, OURS, 199.0, p50=4.0, p99=8.0), row(name, "postgresql", 200.0))
    assert (missed[inserts], missed[tail]) == ("MISSED", "MISSED")


def test_goal_can_be_duration() -> None:
    results = statuses(Row("write pause after kill -9, worst", OURS, 3, 0.4, " s"))
    assert results["write pause after kill -9, worst"] == "met"


def test_every_goal_appears_in_both_tables() -> None:
    rows = [row("insert, 64 clients", OURS, 1.0, p50=1.0, p99=3.0)]
    assert len(table(rows, 3).splitlines()) == len(GOALS) + 1
    lines = markdown(rows, 3).splitlines()
    assert len(lines) == len(GOALS) + 2
    assert sum("**missed**" in line for line in lines) == 1


def test_values_include_unit() -> None:
    goal = Goal("rows", lambda run: 123_456.0, 1_000_000, unit="rows/s")
    assert goal.line(Results([], 3)) == ("rows", ">= 1,000,000 rows/s", "123,456 rows/s", "MISSED")
