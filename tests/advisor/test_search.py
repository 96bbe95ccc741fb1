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
from raftsql.advisor.planner import plan_of
from raftsql.advisor.samples import Sample, StatementTotals
from raftsql.advisor.search import Search, total
from raftsql.advisor.trials import TrialDatabase
from raftsql_common.tokens import literal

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


def sample(sql: str, *values: Any, calls: int = 10, rows: int = 0, lock: bool = False) -> Sample:
    is_write = not sql.startswith("SELECT")
    return Sample(StatementTotals(sql, calls, rows), sql, values, lock or is_write, calls)


def insert(table: str, *, calls: int, rows: int) -> Sample:
    """Return what a node sends for a plain INSERT, of which it keeps no call."""
    return Sample(
        StatementTotals(f"INSERT INTO {table} VALUES (...)", calls, rows, is_plain_insert=True), ""
    )


def skewed(
    sql: str, calls: int, *, usual: tuple[Any, ...], slowest: tuple[Any, ...]
) -> list[Sample]:
    totals = StatementTotals(sql, calls)
    return [
        Sample(totals, sql, usual, is_under_lock=False, weight=calls - 1),
        Sample(totals, sql, slowest, is_under_lock=False, is_usual=False),
    ]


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
        BY_BUYER.sql,
        update.sql,
    }
    assert (change["slower"], found.slow()) == ([], {})
    assert 0.1 < change["insert_growth"] < 1
    assert 50_000 < change["size_bytes"] < 200_000
    assert f"{change['sql']};" in text(found)


def test_finds_index_for_a_sort() -> None:
    newest = sample("SELECT * FROM sale WHERE state = ? ORDER BY day DESC LIMIT 5", "paid")
    found = advise(newest, script="CREATE INDEX state ON sale(state)")
    assert names(found) == ["sale_state_day_idx"]


INDEXED = "CREATE INDEX state ON sale(state); CREATE INDEX day ON sale(day, state, buyer);"
MISPLANNED = "SELECT * FROM sale WHERE +buyer AND state = 'paid' AND day BETWEEN 7 AND 8"


def without_new_indexes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.advisor.candidates._index", lambda *_: ())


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
    assert (bool(found.advice), slower) == (is_advised, [rare.sql] * is_advised)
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
    assert (names(found), found.slow()) == ([], {})


def test_statement_that_ran_once_gets_advice_only_if_it_is_very_slow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    once = sample("SELECT * FROM sale WHERE day = 3", calls=1)
    found = advise(once)
    assert not found.advice
    assert found.verdicts[once.statement] in text(found)
    monkeypatch.setattr(search, "SINGLE_CALL_WORK", 0.4)
    assert names(advise(once)) == ["sale_day_idx"]


def test_slowest_call_alone_gets_advice_only_if_it_stands_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sql = "SELECT * FROM sale WHERE buyer = ? LIMIT 1"
    calls = skewed(sql, 20, usual=(1,), slowest=(-1,))
    assert not advise(*calls).advice
    monkeypatch.setattr(search, "OUTLIER_WORK", 0.4)
    assert names(advise(*calls)) == ["sale_buyer_idx"]


def test_heavy_report_hides_no_advice() -> None:
    heavy = sample("SELECT sum(day) FROM sale", calls=1_000_000)
    found = advise(BY_BUYER, heavy)
    assert names(found) == ["sale_buyer_idx"]
    assert "no index was tried" in found.verdicts[heavy.statement]


BUYER_INDEX = "CREATE INDEX buyer ON sale(buyer);"
BY_STATE = sample("SELECT * FROM sale WHERE state = ?", "open")
BY_BOTH = "SELECT * FROM sale WHERE buyer = ? AND state = ?"


def test_adds_a_remedy_to_an_index_that_would_slow_the_usual_calls() -> None:
    calls = skewed(BY_BOTH, 200, usual=(7, "paid"), slowest=(0, "open"))
    found = advise(BY_STATE, *calls, script=BUYER_INDEX)
    assert names(found) == ["sale_buyer_state_idx", "sale_state_idx"]
    assert "SLOWER" not in text(found)


def test_keeps_a_remedy_for_calls_that_never_become_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "SLOW_WORK", 10)
    expensive = sample("SELECT * FROM sale WHERE lpad(day, 9, 'x') <> '' AND state = 'open'")
    found = advise(expensive, sample(BY_BOTH, 7, "paid", calls=1000), script=BUYER_INDEX)
    assert names(found) == ["sale_buyer_state_idx", "sale_state_idx"]
    assert [len(change["faster"]) for change in report.changes(found)] == [1, 1]


def test_shows_no_json_key_that_few_rows_have() -> None:
    script = f"{RELATED} UPDATE sale SET data = json_object('secret', 7) WHERE id % 3 = 0"
    found = advise(sample("SELECT * FROM sale WHERE data ->> 'secret' = 8"), script=script)
    assert not found.advice


def test_warns_that_a_json_index_rejects_other_text() -> None:
    call = sample("SELECT * FROM sale WHERE json_extract(data, '$.k') = 7")
    assert "valid JSON" in text(advise(call, script=RELATED))


def test_avoids_the_name_of_another_object() -> None:
    assert names(advise(BY_BUYER, script="CREATE TABLE sale_buyer_idx(a)")) == ["sale_buyer_idx2"]


def test_planner_has_the_statistics_even_if_some_are_not_text() -> None:
    script = "ANALYZE; INSERT INTO sqlite_stat1 VALUES ('x', CAST(x'ff41' AS TEXT), '1')"
    with closing(open_copy(INDEXED + script)) as copy, copy.trying(""):
        call = sample(MISPLANNED)
        assert (
            plan_of(copy._empty, call)
            == copy.plan(call)
            != advise(call, script=INDEXED).original[call].plan
        )


def test_rejects_index_that_slows_the_usual_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Search, "_remedied", lambda *_: [])
    calls = skewed(BY_BOTH, 200, usual=(7, "paid"), slowest=(0, "open"))
    found = advise(BY_STATE, *calls, script=BUYER_INDEX)
    assert not found.advice
    assert "slow other calls" in found.verdicts[BY_STATE.statement]


def test_shows_loss_that_only_all_changes_together_cause() -> None:
    wide = "CREATE TABLE wide AS SELECT id a, id b, id c, id d, id e, id f, id g, id h FROM sale"
    lookups = [sample(f"SELECT * FROM wide WHERE {name} = 1", calls=99) for name in "abcdefgh"]
    found = advise(*lookups, insert("wide", calls=1, rows=1), script=wide)
    assert [len(change["slower"]) for change in report.changes(found)] == [1] * 8


@pytest.mark.parametrize(
    ("calls", "rows", "is_advised"), [(10, 10, True), (1000, 1000, False), (10, 100_000, False)]
)
@pytest.mark.parametrize("table", ["sale", 'main."Sale"'])
def test_inserts_count_as_a_loss(table: str, calls: int, rows: int, is_advised: bool) -> None:
    found = advise(BY_BUYER, insert(table, calls=calls, rows=rows))
    assert (bool(found.advice), found.skipped) == (is_advised, {})


def test_insert_that_cannot_be_repeated_still_counts() -> None:
    repeated = sample("INSERT INTO sale SELECT 1, 1, 1, 1, 1", calls=1000, rows=1000)
    assert not advise(BY_BUYER, repeated).advice


RELATED = """
    CREATE TABLE buyer(name PRIMARY KEY, note AS (upper(name))) WITHOUT ROWID;
    INSERT INTO buyer SELECT DISTINCT buyer FROM sale;
    CREATE TABLE visit(buyer REFERENCES buyer ON DELETE CASCADE, page);
    CREATE TABLE review(buyer REFERENCES buyer, stars);
    CREATE TABLE wish(buyer REFERENCES buyer ON DELETE RESTRICT);
    INSERT INTO visit SELECT buyer, 'p' || id FROM sale;
    INSERT INTO review SELECT buyer, id FROM sale;
    INSERT INTO wish SELECT buyer FROM sale;
    CREATE TRIGGER welcome AFTER INSERT ON buyer BEGIN
        UPDATE sale SET state = 'new' WHERE day = new.name;
    END;
    CREATE VIEW paid AS SELECT id, day AS d FROM sale WHERE state <> 'open';
    ALTER TABLE sale ADD data TEXT;
    UPDATE sale SET data = json_object('k', id, 'text', printf('%.300c', 'x'));
"""


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (
            sample("DELETE FROM buyer WHERE name = -1", rows=10),
            "review_buyer visit_buyer wish_buyer",
        ),
        (sample("DELETE FROM buyer WHERE name = -1", rows=0), ""),
        (insert("buyer", calls=10, rows=10), "sale_day"),
        (sample("SELECT * FROM paid WHERE d = 3"), "sale_day"),
        (sample("WITH w AS (SELECT * FROM sale) SELECT * FROM w WHERE day = 3"), "sale_day"),
        (sample("SELECT count(*) FROM sale JOIN visit USING (buyer) WHERE id = 1"), "visit_buyer"),
        (sample("SELECT * FROM visit WHERE page = 'P7' COLLATE NOCASE"), "visit_page_nocase"),
        (sample("SELECT * FROM visit WHERE lower(page) = 'p7'"), "visit_lower_page"),
        (sample("SELECT * FROM sale WHERE data LIKE ?", '{"k":77%'), "sale_data_nocase"),
        (sample("SELECT * FROM sale WHERE data GLOB ?", '{"k":77*'), "sale_data"),
        (sample("SELECT * FROM sale WHERE data ->> 'k' = 7"), "sale_data_k"),
        (sample("SELECT max(day) FROM sale"), "sale_day"),
        (sample("SELECT DISTINCT state FROM sale"), "sale_state"),
        (sample("SELECT state, count(*) FROM sale GROUP BY state"), "sale_state"),
        (sample("SELECT * FROM sale WHERE day = 1 OR buyer = 2"), "sale_buyer sale_day"),
        (sample("SELECT CAST(day AS UNSIGNED BIG INT) FROM sale WHERE buyer = 1"), "sale_buyer"),
    ],
    ids=lambda value: value.statement.sql if isinstance(value, Sample) else "",
)
def test_finds_indexes(call: Sample, expected: str) -> None:
    found = advise(call, script=RELATED)
    assert sorted(names(found)) == [f"{name}_idx" for name in expected.split()]
    assert not found.skipped


def test_opens_a_large_schema() -> None:
    script = "BEGIN;" + "".join(f"CREATE TABLE t{number}(a);" for number in range(200)) + "COMMIT"
    assert names(advise(BY_BUYER, script=script)) == ["sale_buyer_idx"]


def test_plans_with_a_virtual_table_that_is_defined_after_its_shadow_tables() -> None:
    script = "CREATE VIRTUAL TABLE words USING fts5(word); VACUUM"
    both = sample("SELECT * FROM sale LEFT JOIN words ON words.rowid = id WHERE day = 3")
    assert names(advise(both, script=script)) == ["sale_day_idx"]


def test_lists_statements_that_were_not_measured() -> None:
    too_large = Sample(StatementTotals("SELECT * FROM sale WHERE code IN (...)"), "")
    into_view = insert("paid", calls=1, rows=1)
    query = Sample(StatementTotals("INSERT INTO wish SELECT buyer FROM sale"), "")
    script = Sample(StatementTotals("BEGIN; INSERT INTO wish VALUES (...); COMMIT"), "")
    found = advise(too_large, into_view, query, script, script=RELATED)
    assert set(found.skipped) == {each.statement for each in (too_large, into_view, query, script)}
    assert all(why in text(found) for why in found.skipped.values())
    assert "none is slow" not in text(found)


HOSTILE = (
    "ATTACH '{}' AS other",
    "ATTACH '{}' AS other; CREATE TABLE other.t(a)",
    "COMMIT; VACUUM INTO '{}'",
    "VACUUM INTO '{}'",
)


@pytest.mark.parametrize("sql", HOSTILE)
def test_hostile_sample_and_schema_write_no_file(sql: str, tmp_path: Path) -> None:
    sql = sql.format(tmp_path / "stolen.db")
    tail = literal(f"; {sql}; DROP TABLE sale")
    script = f"PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = sql || char(0) || {tail}"
    found = advise(sample(f"SELECT 1; {sql}"), sample(sql), BY_BUYER, script=script)
    assert (names(found), list(tmp_path.iterdir())) == (["sale_buyer_idx"], [])


@pytest.mark.parametrize(("lock", "expected"), [(False, []), (True, ["sale_state_idx"])])
def test_plans_without_parameters_under_the_lock(lock: bool, expected: list[str]) -> None:
    poll = sample("SELECT * FROM sale WHERE state = ?", "open", lock=lock)
    found = advise(poll, script="CREATE INDEX open ON sale(day) WHERE state = 'open'")
    assert names(found) == expected


def test_has_the_functions_of_a_node() -> None:
    sql = "SELECT lpad(day, 9, 'x'), vec_length(vec_int8('[1]')) FROM sale WHERE buyer = 1"
    assert names(advise(sample(sql))) == ["sale_buyer_idx"]


def test_undoes_each_write() -> None:
    found = advise(sample("DELETE FROM sale", calls=1), sample(BY_BUYER.sql, 7, calls=1000))
    assert names(found) == ["sale_buyer_idx"]


def test_decisions_do_not_depend_on_the_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = BY_BUYER, sample(MISPLANNED), sample("SELECT * FROM sale ORDER BY day, buyer LIMIT 1")
    quiet = advise(*samples)
    rng, ticks = Random(1), count()
    monkeypatch.setattr(trials.time, "thread_time", lambda: next(ticks) / 1e4 + rng.random())
    busy = advise(*samples)
    assert names(busy) == names(quiet) != []
    assert total(busy.current) == total(quiet.current)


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
    assert "cut off" in text(found)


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
    failing = Sample(StatementTotals("the failing statement"), sql, [value])
    script = """
        CREATE VIRTUAL TABLE words USING fts5(word);
        CREATE TRIGGER guard BEFORE DELETE ON sale BEGIN SELECT RAISE(ROLLBACK, 'secret'); END"""
    found = advise(failing, BY_BUYER, script=script)
    assert (list(found.skipped), names(found)) == ([failing.statement], ["sale_buyer_idx"])
    assert failing.statement.sql in text(found)
    assert "secret" not in text(found) + json.dumps(report.changes(found)) + repr(found.samples)
    assert capfd.readouterr() == ("", "")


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
