"""The bank workload: interactive transactions that read two balances and transfer money."""

import random
from itertools import count
from typing import Any, Final

from tests.faults.checkers import invariants
from tests.faults.history import Violation
from tests.faults.workloads.workload import (
    Endpoints,
    Workload,
    random_mode,
    random_timeout,
    rows,
    transaction,
)

ACCOUNTS: Final = 8
INITIAL_BALANCE: Final = 20
MAX_AMOUNT: Final = 10
BALANCES: Final = "SELECT balance FROM account ORDER BY id"
BALANCE: Final = "SELECT balance FROM account WHERE id = ?"
UPDATE: Final = "UPDATE account SET balance = ? WHERE id = ?"
RECORD_TRANSFER: Final = "INSERT INTO transfer(number, source, target, amount) VALUES(?, ?, ?, ?)"
READ_LEVELS: Final = ("linearizable", "quorum", "session", "stale")
"""The levels at which balances are read. Even a stale read must see a consistent snapshot."""


class Bank(Workload):
    name = "bank"
    guarantee = "the total is constant, no balance is negative, and transfers apply exactly once"
    clients = 3

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._numbers = count(1)
        self._final_state: tuple[list[Any], dict[int, int]] | None = None

    async def prepare(self, connection: Any) -> None:
        accounts = ", ".join(f"({number}, {INITIAL_BALANCE})" for number in range(ACCOUNTS))
        # One script is one write, so that a stale read can't find the table without its rows.
        await connection.executescript(
            "CREATE TABLE account(id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);"
            "CREATE TABLE transfer(id INTEGER PRIMARY KEY, number, source, target, amount);"
            f"INSERT INTO account VALUES {accounts}"
        )

    async def work(self, client: int, endpoints: Endpoints) -> None:
        rng = self.rng(client)
        connection = await endpoints.connect(client, blocking=client == 0)
        while not self.stopped:
            connection.timeout = random_timeout(rng)
            if rng.random() < 0.4:
                level = rng.choice(READ_LEVELS)
                operation = self.history.begin(client, "read", None, level=level)
                async with self.recording(operation) as set_result:
                    result_rows = await rows(connection, BALANCES, consistency=level)
                    set_result([balance for (balance,) in result_rows])
            else:
                await self._transfer(client, connection, rng)
            await self.think(rng)
        await connection.close()

    async def _transfer(self, client: int, connection: Any, rng: random.Random) -> None:
        source, target = rng.sample(range(ACCOUNTS), 2)
        amount, number = rng.randint(1, MAX_AMOUNT), next(self._numbers)
        mode = random_mode(rng)
        operation = self.history.begin(
            client, "transfer", number, (source, target, amount), mode=mode
        )
        async with self.recording(operation), transaction(connection, mode, rng):
            # Another transfer that changes either of these accounts must conflict.
            ((source_balance,),) = await rows(connection, BALANCE, source)
            ((target_balance,),) = await rows(connection, BALANCE, target)
            if source_balance < amount:
                amount = 0
            await connection.execute(UPDATE, (source_balance - amount, source))
            await connection.execute(UPDATE, (target_balance + amount, target))
            await connection.execute(RECORD_TRANSFER, (number, source, target, amount))

    async def finish(self, connection: Any) -> None:
        query = "SELECT number, source, target, amount FROM transfer"
        transfers = await rows(connection, query)
        balances = dict(await rows(connection, "SELECT id, balance FROM account"))
        self._final_state = (transfers, balances)

    def violations(self) -> list[Violation]:
        operations = self.history.operations
        violations = invariants.bank(operations, ACCOUNTS * INITIAL_BALANCE)
        if self._final_state is not None:
            start = dict.fromkeys(range(ACCOUNTS), INITIAL_BALANCE)
            violations += invariants.transfers(operations, start, *self._final_state)
        return violations
