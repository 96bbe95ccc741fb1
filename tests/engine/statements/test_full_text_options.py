"""An FTS5 table must have the same options before and after a restart."""

import pytest

from raftsql_common.stored_types import ErrorCode, Failed, Settings
from tests.engine.statements.test_view_columns import run_each
from tests.support.engine import Harness, execute

STORE_RANK = "INSERT INTO log SELECT rank FROM Docs('a')"


@pytest.fixture(autouse=True)
def schema(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE log(value)",
        "CREATE VIRTUAL TABLE Docs USING fts5(body)",
        "INSERT INTO Docs VALUES ('a b')",
        "INSERT INTO Docs(Docs, rank) VALUES ('rank', 'bm25(5)')",
    )


@pytest.mark.parametrize("in_transaction", [False, True], ids=["autocommit", "transaction"])
@pytest.mark.parametrize(
    "values",
    [
        "('RANK', 'bm25(2)')",
        "('Rank', 'bm25(2)'), ('unknown', 1)",
        "('RANK', 'bm25(2, ''' || x'ff' || ''')')",
        "('rank', 'bm25(' || printf('%.5000c', '1') || ')')",
    ],
    ids=["uppercase", "later error", "invalid text", "long value"],
)
def test_rejects_invalid_option(harness: Harness, values: str, in_transaction: bool) -> None:
    sql = f"INSERT OR FAIL INTO Docs(Docs, rank) VALUES {values}"
    if in_transaction:
        transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        failed = execute(transaction, sql)
        assert transaction.aborted
    else:
        failed = harness.sql(sql)
    assert run_each(harness, STORE_RANK) == []
    assert isinstance(failed, Failed)
    assert failed.error_code is ErrorCode.NONDETERMINISTIC


def test_allows_uppercase_commands_and_ordinary_tables(harness: Harness) -> None:
    errors = run_each(
        harness,
        "INSERT INTO Docs(Docs) VALUES ('REBUILD')",
        "CREATE TABLE app_config(k, v)",
        "INSERT INTO app_config VALUES ('RANK', 1)",
    )
    assert errors == []


def test_query_does_not_decide_which_rolled_back_rank_stays_in_memory(harness: Harness) -> None:
    harness.script("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('x'), ('y')")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in (
        "SAVEPOINT s",
        "INSERT INTO f(f, rank) VALUES ('rank', 'bm25(2)')",
        "INSERT INTO f(f, rank) VALUES ('rank', 'bm25(9)'), ('unknown', 1)",
        "SELECT rank FROM f('x')",
        "ROLLBACK TO s",
        "INSERT INTO log SELECT rank FROM f('x')",
    ):
        execute(transaction, sql)
    harness.commit(transaction)
    assert run_each(harness) == []
