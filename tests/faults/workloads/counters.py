"""The counter workload, which checks that the driver's retries apply each write exactly once.

The workload reuses the workers and the ledger in tests/driver/exactly_once. That test injects
faults into client connections instead of nodes and disks.
"""

import asyncio
from collections import Counter
from typing import Any

import raftsql
from tests.driver.exactly_once.ledger import SCHEMA, Ledger
from tests.driver.exactly_once.workers import LONG_TIMEOUT_S, TaskWorker
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload


class Counters(Workload):
    name = "counters"
    guarantee = "acknowledged writes apply exactly once, and indeterminate writes at most once"
    clients = 3

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self.ledger = Ledger()
        self._anomaly_messages: list[str] = []
        self._endpoints = Endpoints([])

    async def prepare(self, connection: Any) -> None:
        await connection.executescript(SCHEMA)
        numbers = [(number,) for number in range(self.clients)]
        await connection.executemany("INSERT INTO counter VALUES(?, 0)", numbers)

    async def work(self, client: int, endpoints: Endpoints) -> None:
        self._endpoints = endpoints
        worker = TaskWorker(client, endpoints.url, self.ledger, self.seed)
        await worker.work(lambda: self.stopped, self.extra_pause_s)

    async def finish(self, connection: Any) -> None:
        self._anomaly_messages = await asyncio.to_thread(self._anomalies)

    def _anomalies(self) -> list[str]:
        connection = raftsql.connect(self._endpoints.url, autocommit=True, timeout=LONG_TIMEOUT_S)
        try:
            return self.ledger.anomalies(connection)
        finally:
            connection.close()

    def violations(self) -> list[Violation]:
        return [Violation(f"counters: {message}") for message in self._anomaly_messages]

    def status_counts(self) -> Counter[str]:
        return self.ledger.outcome_counts()

    @property
    def operations(self) -> int:
        return self.ledger.outcome_counts().total()
