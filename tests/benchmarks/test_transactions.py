"""Tests that the transaction benchmark runs on a real node and detects inconsistent data."""

from dataclasses import replace
from random import Random

import pytest

from benchmarks import transactions
from benchmarks.transactions import CONCURRENT, TPC_B, Execute, Transaction
from tests.support.nodes import Nodes


def _lose_money(_: Random) -> Transaction:
    async def transaction(execute: Execute) -> None:
        await execute("INSERT INTO history (delta) VALUES (1)")

    return transaction


@pytest.mark.e2e
@pytest.mark.slow
async def test_checks_every_workload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "WARM_UP_S", 0.0)
    monkeypatch.setattr(transactions, "SLOW_TRANSACTION_S", 0.01)
    options = transactions.parse_arguments(
        ["--clients", "3", "--turns", "1", "--seconds", "0.1", "--delay-ms", "0"]
    )
    with Nodes(1) as nodes:
        systems = transactions.raftsql_systems(nodes.url)
        assert await transactions.report(systems, options)

        broken = replace(TPC_B, draw=_lose_money)
        turn = await transactions.measure(systems[CONCURRENT], broken, 1, 0.5, 0.0)
        assert turn.acknowledged
        assert not turn.is_consistent
