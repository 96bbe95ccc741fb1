"""A failed CREATE INDEX rolls SQLite back, so the transaction's next request has to replay it."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftsql.engine.statements.interrupt import Check
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql_common.stored_types import Done, Failed, Settings
from tests.support.engine import CLOCK_MS, TIMED_OUT, Harness, execute, request, timeout_after

ROWS = 20_000

INSERT = f"""
    WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS})
    INSERT INTO t SELECT i FROM n
"""

Request = Callable[[OrdinaryTransaction, Check], object]

REQUESTS: dict[str, Request] = {
    "statement": lambda open_, check: execute(open_, "SELECT 1", check=check),
    "settings": lambda open_, check: open_.change_settings(
        open_.settings | Settings.DEFER_FOREIGN_KEYS, check
    ),
    "commit": lambda open_, check: open_.commit(request(), clock_ms=CLOCK_MS, check=check),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_timeout_interrupts_replay_of_open_transaction(tmp_path: Path, name: str) -> None:
    harness = Harness(tmp_path / "db")
    with closing(harness.machine) as machine:
        harness.sql("CREATE TABLE t(a)")
        transaction = machine.begin_transaction(Settings.FOREIGN_KEYS)
        assert isinstance(execute(transaction, INSERT), Done)
        assert isinstance(execute(transaction, "CREATE INDEX i ON t(missing)"), Failed)

        assert REQUESTS[name](transaction, timeout_after(5)) == replace(TIMED_OUT, ended=True)
        assert transaction.aborted
        assert not machine.in_transaction
        harness.sql("INSERT INTO t VALUES (0)")
        assert harness.rows("SELECT a FROM t") == [(0,)]
