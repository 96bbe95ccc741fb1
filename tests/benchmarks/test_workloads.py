"""The transaction workloads keep their invariants, and their checks detect incorrect data."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from benchmarks.systems.base import Endpoint
from benchmarks.workloads.base import Inconsistent, Workload
from benchmarks.workloads.tpcc import CONDITIONS, TpcC
from benchmarks.workloads.transactions import Billing, TpcB
from tests.benchmarks import sqlite

TPC_B, TPC_C = TpcB(3, 10), TpcC(warehouses=2, customers=6, items=20)
BILLING = Billing(10)
OPERATIONS = 46


class Client(sqlite.Client):
    def transaction(self, work: Callable[[], object]) -> None:
        self.execute("BEGIN")
        with self._connection:
            work()


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    with closing(Client(Endpoint((), tmp_path))) as client:
        client.execute("PRAGMA synchronous = OFF")
        client.execute("PRAGMA foreign_keys = ON")
        yield client


def run(workload: Workload, client: Client) -> None:
    workload.set_up(client)
    operation = workload.operation(client, Random(1), 0)
    for _ in range(OPERATIONS):
        operation()
    workload.check(client, 0, OPERATIONS)


@pytest.mark.parametrize(
    ("workload", "corruption"),
    [
        (TPC_B, "UPDATE b_account SET balance = balance + 1 WHERE id = 0"),
        (TPC_B, "UPDATE b_teller SET balance = balance + 1 WHERE id = 0"),
        (TPC_B, "INSERT INTO b_history (delta) VALUES (0)"),
        (BILLING, "UPDATE bill_audit SET amount = 0 WHERE rowid = 1"),
        (BILLING, "INSERT INTO bill_line VALUES (0, 0)"),
    ],
)
def test_check_detects_incorrect_data(client: Client, workload: Workload, corruption: str) -> None:
    run(workload, client)
    client.execute(corruption)
    with pytest.raises(Inconsistent):
        workload.check(client, 0, OPERATIONS)


def test_billing_relies_on_the_cascading_key(client: Client) -> None:
    client.execute("PRAGMA foreign_keys = OFF")
    with pytest.raises(Inconsistent, match="bill_line"):
        run(BILLING, client)


def test_every_tpc_c_condition_detects_incorrect_data(client: Client) -> None:
    run(TPC_C, client)
    for corruption in (
        "UPDATE district SET ytd = ytd + 1, next_o = next_o + 1 WHERE w = 1 AND d = 1",
        "UPDATE history SET amount = 0 WHERE rowid = 1",
        "INSERT INTO new_order VALUES (2, 1, 1)",
        "DELETE FROM order_line WHERE o = 1 AND number = 1",
        "UPDATE order_line SET delivered_at = NULL WHERE o = 2",
        "UPDATE customer SET balance = balance + 1 WHERE c = 1",
    ):
        client.execute(corruption)
    assert [sql for sql in CONDITIONS if client.execute(f"SELECT {sql}")[0][0]] == []
