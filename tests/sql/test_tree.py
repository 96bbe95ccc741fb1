"""Parsing with sqlglot: coverage, caching, limits, and statements that it cannot parse."""

import multiprocessing
import random
import time

import pytest

from raftsql.sql import tree
from raftsql.sql.classify import DeterminismMode, Deterministic, Pinned, Rejected, single_statement
from raftsql.sql.request_checks import statement_info
from raftsql.sql.tree import Outline, outline_of
from tests.sql import statements as s

WRITES = s.lines(s.PURE_WRITES + s.PINNED_WRITES[1:] + s.PURE_DEFINITIONS[1:])

UNPARSED = "INSERT INTO u(b) SELECT {} WHERE 1 ON CONFLICT (b) DO NOTHING ON CONFLICT DO NOTHING"


def parse(text: str) -> Outline | None:
    return outline_of(single_statement(text))


def test_parses_all_sample_writes() -> None:
    assert [text for text in WRITES if parse(text) is None] == []


@pytest.mark.parametrize(
    ("text", "calls", "tables"),
    [
        ("SELECT f(1), g FROM h(2) JOIN main.'i' ON a IN j WHERE b IN k(3)", "f", "h 'i' j k"),
        ("SELECT * FROM f(1) over", "", "f"),
        ("SELECT a IS DISTINCT FROM f(1), CAST(a AS g(3)) FROM t", "f", "t"),
        ("WITH f(a) AS (SELECT g(1)) REPLACE INTO t AS h(a) SELECT 1", "g", "t"),
        ("CREATE TABLE t(a f(3) DEFAULT (g()) REFERENCES h(b), b AS (i(a))) STRICT", "g i", ""),
        ("CREATE TABLE t AS SELECT f(1) FROM u", "f", "u"),
        ("CREATE UNIQUE INDEX main.i ON f(g(a)) WHERE h(a)", "g h", "f"),
        ("CREATE TRIGGER f DELETE ON t WHEN g() BEGIN SELECT h(); DELETE FROM u; END", "g h", "u"),
        ("CREATE VIRTUAL TABLE t USING fts5(a, f(1))", "", ""),
    ],
)
def test_finds_calls_and_tables(text: str, calls: str, tables: str) -> None:
    tokens, outline = single_statement(text), parse(text)
    assert outline is not None
    source = [text[token.start : token.end] for token in tokens]
    assert sorted(source[call.name] for call in outline.calls) == sorted(calls.split())
    assert sorted(source[index] for index in outline.tables) == sorted(tables.split())


def test_statements_with_same_shape_share_outline_but_not_result() -> None:
    fixed, now = "UPDATE t SET a = date('2024-01-01')", "update u set b = time('now') -- c"
    assert parse(fixed) is parse(now)
    assert statement_info(fixed).validation == Deterministic()
    assert isinstance(statement_info(now).validation, Pinned)


def test_discards_tree_that_lacks_a_name() -> None:
    assert parse("EXPLAIN SELECT random()") is None  # sqlglot keeps the query as a string.


def test_does_not_parse_long_statement() -> None:
    assert parse("UPDATE t SET a = 1" + " + 1" * tree.MAX_TOKENS) is None
    assert parse("INSERT INTO t VALUES (1, ?)" + ", (1, ?)" * tree.MAX_TOKENS) is not None


@pytest.mark.parametrize("mode", DeterminismMode)
def test_accepts_unparsed_statement(mode: DeterminismMode) -> None:
    text = UNPARSED.format("abs(1)")
    assert parse(text) is None
    assert statement_info(text, mode).validation == Deterministic()


@pytest.mark.parametrize(
    "value", ["random()", '"random"()', "CURRENT_TIME", "group_concat(1)", "(SELECT 1 LIMIT 1)"]
)
def test_strict_mode_rejects_what_it_cannot_verify(value: str) -> None:
    text = UNPARSED.format(value)
    assert not isinstance(statement_info(text).validation, Rejected)
    assert isinstance(statement_info(text, DeterminismMode.STRICT).validation, Rejected)


@pytest.mark.slow
@pytest.mark.parametrize("mode", DeterminismMode)
@pytest.mark.parametrize(
    "text",
    [
        "INSERT INTO t VALUES (" + "date(" * 10_000 + ")" * 10_000 + ")",
        "INSERT INTO t VALUES (1" + ",a(" * 10_000,
        "INSERT INTO t SELECT 1" + ", lag(a) OVER w" * 5_000 + " WINDOW w AS (ORDER BY a)",
        "CREATE TABLE t(" + "a CHECK (" * 10_000,
        "CREATE TABLE t(" + "a CHECK (1), " * 10_000,
        "EXPLAIN " * 10_000,
        "SELECT " + "(" * 10_000,
        "WITH " + "a(b) AS (SELECT 1), " * 2_500 + "c AS (SELECT 1) SELECT 1",
        "/*" * 10_000,
        "SELECT " + "$a(" * 10_000,
        "SELECT '" + "''" * 10_000,
    ],
    ids=lambda text: text[:30],
)
def test_pathological_statement_does_not_hang_validator(text: str, mode: DeterminismMode) -> None:
    started = time.process_time()
    statement_info(text, mode)
    assert time.process_time() - started < 20


PIECES = """
int( | date( | struct( | f(a, | (( | CAST( | CASE int WHEN ( | a IN ( | (SELECT 1, | - | NOT | map(
EXISTS (SELECT | sum(1) OVER (ORDER BY | interval ( | 1 BETWEEN 2 AND ( | x -> ( | row( | (1, | if(
a COLLATE | coalesce(int, | (SELECT 1 FROM ( | a JOIN | (SELECT 1 LIMIT | replace( | (VALUES (
"""


def _parse_nested(seeds: range) -> None:
    for operator in ("UNION", "UNION ALL", "INTERSECT", "EXCEPT"):
        assert parse("INSERT INTO t SELECT " + f"({operator} " * 30 + ")" * 30) is None
    assert parse("SELECT a" + "(last LIMIT a" * 30) is None
    for seed in seeds:
        rng = random.Random(seed)
        few = rng.sample(PIECES.replace("\n", "|").strip("|").split("|"), rng.randint(1, 3))
        fragments = rng.choices(few, k=rng.choice([14, 28, 400]))
        close = [")" * fragment.count("(") for fragment in reversed(fragments)]
        parse("UPDATE t SET a = " + " ".join(fragments) + " 1" + "".join(close))


@pytest.mark.e2e
def test_nesting_does_not_hang_or_crash_parser() -> None:
    """sqlglot's parser backtracks and cannot be interrupted, so deep nesting could block a node."""
    process = multiprocessing.get_context("spawn").Process(target=_parse_nested, args=(range(200),))
    process.start()
    process.join(40)
    is_stuck = process.is_alive()
    process.kill()
    process.join()
    assert not is_stuck
    assert process.exitcode == 0
