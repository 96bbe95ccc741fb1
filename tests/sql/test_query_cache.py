"""A reader validates queries without the parser, and must accept nothing that a node rejects."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from raftsql.sql.admission import QueryCache, statement_info
from raftsql.sql.allowlist import FORBIDDEN_FUNCTIONS, FORBIDDEN_MODULES
from raftsql.sql.classify import Mode, StatementKind
from raftsql.sql.validator import is_allowed_query
from tests.sql import statements

SAMPLES = [
    *statements.lines(statements.PURE_READS),
    *statements.lines(statements.PINNED_READS),
    *statements.lines(statements.PURE_WRITES),
    *statements.lines(statements.PINNED_WRITES),
    *statements.lines(statements.PURE_DEFINITIONS),
    *statements.lines(statements.PINNED_DEFINITIONS),
    *statements.lines(statements.MAINTENANCE),
    *statements.TRANSACTIONS,
    *statements.REJECTED,
    "",
    "SELECT 1; SELECT 2",
    "SELECT 1; DELETE FROM t",
    "SELECT " + "1 + " * 100_000 + "1",
    "SELECT * FROM t NATURAL JOIN pragma_database_list",
    "SELECT a FROM t WHERE a IN (?, ?, ?, ?); -- comment",
    "DELETE FROM t WHERE a IN (?, ?, ?, ?)",
]

QUOTES = ("{}", '"{}"', "[{}]", "`{}`", "'{}'")

USES = (
    "SELECT {}(1)",
    "SELECT random(), {}(1)",
    "SELECT * FROM {}",
    "SELECT random() FROM {}",
    "EXPLAIN SELECT random() FROM t JOIN main.{}",
    "SELECT random() IN {}",
)

FORBIDDEN = [
    use.format(quotes.format(name.lower()))
    for name in (*FORBIDDEN_FUNCTIONS, *FORBIDDEN_MODULES)
    for quotes in QUOTES
    for use in USES
]


@pytest.mark.parametrize("texts", [SAMPLES, FORBIDDEN], ids=["samples", "forbidden names"])
def test_accepts_only_what_the_node_accepts_as_a_query(texts: list[str]) -> None:
    cache = QueryCache()
    for text in texts:
        info = cache.get(text)
        assert info.kind in (StatementKind.READ, StatementKind.REJECTED)
        assert (info.kind is StatementKind.READ) is is_allowed_query(text), text[:200]
        for mode in Mode if is_allowed_query(text) else ():
            expected = statement_info(text, mode)
            assert (expected.kind, expected.message) == (StatementKind.READ, ""), text[:200]
            assert info.trimmed == expected.trimmed


@pytest.mark.parametrize(
    "text",
    [
        "SELECT a FROM t WHERE a IN (?, ?, ?)",
        "WITH a AS (SELECT 1) SELECT * FROM a",
        "SELECT random(), date('now'), sqlite_version()",
        "SELECT 'load_extension'",
        "PRAGMA table_info(t)",
    ],
)
def test_accepts_plain_query(text: str) -> None:
    assert QueryCache().get(text).kind is StatementKind.READ


@pytest.mark.e2e
def test_parser_is_not_imported() -> None:
    program = (
        "import json, sys; from raftsql.sql.admission import QueryCache, StatementCache;"
        "list(map(QueryCache().get, json.load(sys.stdin)));"
        "assert 'sqlglot' not in sys.modules;"
        "StatementCache().get('SELECT random()');"
        "assert 'sqlglot' in sys.modules"
    )
    texts = json.dumps([*SAMPLES, *FORBIDDEN]).encode()
    subprocess.run([sys.executable, "-c", program], input=texts, check=True)
