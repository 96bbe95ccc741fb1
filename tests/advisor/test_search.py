"""The search and its report, on real database files."""

import json
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from raftsql.advisor import report, search, trials
from raftsql.advisor.search import Search
from raftsql.advisor.trials import Sample, TrialDatabase

SCHEMA = """
    CREATE TABLE sale(id INTEGER PRIMARY KEY, buyer, state, day, code UNIQUE);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000)
    INSERT INTO sale SELECT i, i % 1000, iif(i % 1000, 'paid', 'open'), i / 10, i FROM n;
"""

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a scan of the small table slow."""
    monkeypatch.setattr(search, "SLOW_WORK", 0.4)


def sample(sql: str, *values: Any, calls: int = 10, ms: float = 1e4, lock: bool = False) -> Sample:
    return Sample(sql, calls, calls * ms, sql, values, lock or not sql.startswith("SELECT"))


def open_copy(script: str) -> TrialDatabase:
    with TemporaryDirectory() as directory:
        path = Path(directory, "copy.db")
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(SCHEMA + script)
        return TrialDatabase(path)


def advise(
    *samples: Sample,
    script: str = "",
) -> Search:
    found = Search(list(samples))
    with closing(open_copy(script)) as copy:
        found.run(copy, lambda _: None)
    return found


def names(found: Search) -> list[str]:
    return [change.index_name or change.sql for change in found.advice]


def text(found: Search) -> str:
    return "\n".join([*report.recommendations(found), *report.remarks(found)])


BY_BUYER = sample("SELECT * FROM sale WHERE buyer = ?", 7)


def test_reports_index_with_its_size_and_the_statements_that_it_helps() -> None:
    update = sample("UPDATE sale SET day = x'ff' WHERE buyer = ?", 8)
    found = advise(BY_BUYER, update, sample("SELECT * FROM sale WHERE id = 1"))
    (change,) = report.changes(found)
    assert change["sql"] == 'CREATE INDEX "sale_buyer_idx" ON "sale" ("buyer")'
    assert {each["sql"] for each in change["faster"]} == {
        BY_BUYER.normalized_sql,
        update.normalized_sql,
    }
    assert change["slower"] == found.slow() == []
    assert 50_000 < change["size_bytes"] < 200_000
    assert f"{change['sql']};" in text(found)


def test_finds_index_for_a_sort() -> None:
    newest = sample("SELECT * FROM sale WHERE state = ? ORDER BY day DESC LIMIT 5", "paid")
    found = advise(newest, script="CREATE INDEX state ON sale(state)")
    assert names(found) == ["sale_state_day_idx"]


INDEXED = "CREATE INDEX state ON sale(state); CREATE INDEX day ON sale(day, state, buyer);"
MISPLANNED = "SELECT * FROM sale WHERE +buyer AND state = 'paid' AND day BETWEEN 7 AND 8"


def without_new_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.advisor.candidates._keys", lambda *_: ())


def test_recommends_statistics(monkeypatch: pytest.MonkeyPatch) -> None:
    without_new_indexes(monkeypatch)
    assert names(advise(sample(MISPLANNED), script=INDEXED)) == ['ANALYZE "sale"']


@pytest.mark.parametrize(("calls", "is_advised"), [(1, True), (100, False)])
def test_weighs_and_shows_what_gets_slower(
    monkeypatch: pytest.MonkeyPatch, calls: int, is_advised: bool
) -> None:
    without_new_indexes(monkeypatch)
    rare = sample("SELECT * FROM sale WHERE state = 'open' AND day > 0 ORDER BY day", calls=calls)
    found = advise(sample(MISPLANNED, calls=100), rare, script=INDEXED)
    slower = [each["sql"] for change in report.changes(found) for each in change["slower"]]
    assert (bool(found.advice), slower) == (is_advised, [rare.normalized_sql] * is_advised)
    assert ("SLOWER" in text(found)) == is_advised


def test_rejects_change_after_which_a_sample_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    without_new_indexes(monkeypatch)
    monkeypatch.setattr(search, "MAX_WORK", 0.8)
    rare = sample("SELECT * FROM sale WHERE state = 'open' AND day > 0 ORDER BY day", calls=1)
    assert not advise(sample(MISPLANNED, calls=100), rare, script=INDEXED).advice


def test_index_with_a_collation_or_the_same_name_is_no_obstacle() -> None:
    found = advise(BY_BUYER, script="CREATE INDEX sale_buyer_idx ON sale(buyer COLLATE NOCASE)")
    assert names(found) == ["sale_buyer_idx2"]


def test_counts_the_cost_of_an_index_for_updates() -> None:
    assert not advise(BY_BUYER, sample("UPDATE sale SET buyer = buyer + 1")).advice


def test_drops_index_that_a_later_one_makes_needless() -> None:
    first = sample("SELECT * FROM sale WHERE state = 'open'", calls=100)
    second = sample("SELECT * FROM sale WHERE state = 'paid' ORDER BY day LIMIT 1")
    found = advise(first, second)
    assert names(found) == ["sale_state_day_idx"]
    assert len(report.changes(found)[0]["faster"]) == 2


def test_second_run_has_nothing_to_add() -> None:
    samples = BY_BUYER, sample(MISPLANNED)
    script = INDEXED + "".join(f"{c.sql};" for c in advise(*samples, script=INDEXED).advice)
    found = advise(*samples, script=script)
    assert (names(found), found.slow()) == ([], [])


@pytest.mark.parametrize(("calls", "ms"), [(1, 10), (1000, 0.001)])
def test_ignores_statement_that_is_rare_or_rarely_slow(calls: int, ms: float) -> None:
    rare = sample("SELECT * FROM sale WHERE day = 3", calls=calls, ms=ms)
    found = advise(rare, sample("SELECT sum(day) FROM sale", calls=1000))
    assert not found.advice
    assert rare.normalized_sql in text(found)


@pytest.mark.parametrize(("lock", "expected"), [(False, []), (True, ["sale_state_idx"])])
def test_plans_without_parameters_under_the_lock(lock: bool, expected: list[str]) -> None:
    poll = sample("SELECT * FROM sale WHERE state = ?", "open", lock=lock)
    found = advise(poll, script="CREATE INDEX open ON sale(day) WHERE state = 'open'")
    assert names(found) == expected


def test_has_the_functions_of_a_node() -> None:
    sql = "SELECT lpad(day, 9, 'x'), vec_length(vec_int8('[1]')) FROM sale WHERE buyer = 1"
    assert names(advise(sample(sql))) == ["sale_buyer_idx"]


def test_undoes_each_write() -> None:
    found = advise(
        sample("DELETE FROM sale", calls=1, ms=1e9), sample(BY_BUYER.normalized_sql, 7, calls=1000)
    )
    assert names(found) == ["sale_buyer_idx"]


def test_decisions_do_not_depend_on_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = BY_BUYER, sample(MISPLANNED), sample("SELECT * FROM sale ORDER BY day, buyer LIMIT 1")
    quiet = advise(*samples)
    rng, ticks = Random(1), count()
    monkeypatch.setattr(trials.time, "thread_time", lambda: next(ticks) / 1e4 + rng.random())
    busy = advise(*samples)
    assert names(busy) == names(quiet) != []
    assert busy.total(busy.current) == quiet.total(quiet.current)


def test_cuts_off_long_samples_and_still_helps_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MAX_WORK", 60)
    quadratic = sample(
        "UPDATE sale SET code = code WHERE id < 300 AND EXISTS"
        " (SELECT 1 FROM sale AS s WHERE s.day = -sale.id)"
    )
    endless = sample(f"{ENDLESS} UPDATE sale SET day = 1 WHERE day = 1 AND buyer IN n")
    found = advise(endless, quadratic, script="PRAGMA automatic_index = OFF")
    assert found.original[quadratic].is_cut_off
    assert names(found) == ["sale_day_idx"]
    assert found.current[endless].is_cut_off
    assert "time limit" in text(found)


def test_cuts_off_sample_at_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trials, "MAX_SECONDS", 0)
    assert advise(BY_BUYER).original[BY_BUYER].is_cut_off


@pytest.mark.parametrize(
    ("sql", "value"),
    [
        ("SELECT json_extract('{}', ?)", "secret"),
        ("SELECT * FROM 'secret' WHERE ?", 1),
        ("SELECT * FROM words WHERE words MATCH ?", "secret: x"),
        ("SELECT 'a' REGEXP ?", "(?P<secret"),
        ("SELECT CAST(? AS TEXT)", b"secret\xff"),
        ("UPDATE OR ROLLBACK sale SET code = ?", "secret"),
        ("DELETE FROM sale WHERE id = ?", 1),
        ("", "secret"),
    ],
)
def test_skips_failing_sample_without_showing_values(
    sql: str, value: object, capfd: pytest.CaptureFixture[str]
) -> None:
    failing = Sample("the failing statement", 1, 1e9, sql, [value], is_under_lock=True)
    script = """
        CREATE VIRTUAL TABLE words USING fts5(word);
        CREATE TRIGGER guard BEFORE DELETE ON sale BEGIN SELECT RAISE(ROLLBACK, 'secret'); END"""
    found = advise(failing, BY_BUYER, script=script)
    assert (list(found.skipped), names(found)) == ([failing], ["sale_buyer_idx"])
    assert failing.normalized_sql in text(found)
    assert "secret" not in text(found) + json.dumps(report.changes(found)) + repr(found.samples)
    assert capfd.readouterr() == ("", "")


def test_lists_slow_statement_that_cannot_be_parsed() -> None:
    unusual = sample("SELECT CAST(day AS UNSIGNED BIG INT) FROM sale WHERE buyer = 1")
    assert "parsed" in advise(unusual).skipped[unusual]


def test_interrupted_search_reports_what_it_has_found() -> None:
    def show(_: str) -> None:
        if found.advice:
            raise KeyboardInterrupt

    found = Search([BY_BUYER, sample("SELECT * FROM sale WHERE day = 3", calls=5)])
    with closing(open_copy("")) as copy, pytest.raises(KeyboardInterrupt):
        found.run(copy, show)
    assert "sale_buyer_idx" in text(found)
    assert "Interrupted" in text(found)


def test_says_what_to_do_without_slow_statements() -> None:
    assert "no queries yet" in text(Search([]))
    assert "none is slow" in text(advise(sample("SELECT 1")))
