"""A transaction that doesn't hold the write lock retains only a limited amount of data."""

import apsw
import pytest

from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.transactions import concurrent, read_set
from raftsql.engine.transactions.concurrent import ConcurrencyStats, ConcurrentTransaction
from raftsql.sql.commands import ZERO_COUNTERS, ExecuteMany, encode
from raftsql_common.stored_types import ErrorCode, Failed, Many, Parameters, Settings, Statement
from tests.support.engine import Harness, execute, inline_path


@pytest.mark.parametrize("parameters", [[0.5] * 100, {"a" * 1_000: None}], ids=["numbers", "name"])
def test_all_parameters_count_toward_limit_of_read_set(
    monkeypatch: pytest.MonkeyPatch, parameters: Parameters
) -> None:
    monkeypatch.setattr(read_set, "MAX_RECORDED_BYTES", 1_000)
    reads, result = read_set.ReadSet(set()), Failed(ErrorCode.SQL, apsw.SQLITE_ERROR, "error")
    assert reads.add("SELECT ?", [0.5], result) is not None
    assert reads.add("SELECT ?", parameters, result) is None


@pytest.mark.parametrize(("rows", "keeps_lock"), [(1, False), (50, True)])
def test_added_rowids_count_toward_limit_of_concurrent_transaction(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, rows: int, keeps_lock: bool
) -> None:
    monkeypatch.setattr(concurrent, "MAX_HISTORY_BYTES", 6_000)
    harness.sql("CREATE TABLE t(a)")
    transaction = ConcurrentTransaction(
        harness.machine.uncommitted, Settings.FOREIGN_KEYS, ZERO_COUNTERS, None, ConcurrencyStats()
    )
    many = Many("INSERT INTO t VALUES (:a), (:a), (:a)", [{"a": None}] * rows)
    assert execute(transaction, ExecuteMany(many, encode(many))).changes == 3 * rows
    assert transaction.keeps_lock is keeps_lock


def test_falls_back_to_write_lock_only_on_slow_path(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fallback repeats all earlier statements, which must not happen in the event loop."""
    harness.sql("CREATE TABLE t(a)")
    uncommitted, insert = harness.machine.uncommitted, f"INSERT INTO t VALUES (1){', (1)' * 39}"
    transaction = ConcurrentTransaction(
        uncommitted, Settings.FOREIGN_KEYS, ZERO_COUNTERS, None, ConcurrencyStats()
    )
    # The limit fits two rewritten statements and the original text of a third.
    monkeypatch.setattr(concurrent, "MAX_HISTORY_BYTES", 4_500)
    for _ in range(2):
        execute(transaction, insert)
        transaction.end_request(lambda: None, keep_lock=False)
    with pytest.raises(NeedsWriterThread, match="large transaction"):
        transaction.execute_inline(inline_path(harness.machine), Statement(insert), 0, 0)
    assert not transaction.keeps_lock
    assert execute(transaction, insert).last_insert_rowid == 120
    assert transaction.keeps_lock
