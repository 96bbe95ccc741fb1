"""Short interactive transactions: TPC-B, billing and a slow client."""

import time
from dataclasses import dataclass
from functools import partial
from random import Random

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation, Workload, create, fill, text
from benchmarks.workloads.records import FIELD_BYTES, Insert

TELLERS_PER_BRANCH = 10
LOCAL_ACCOUNT_FRACTION = 0.85
SLOW_TRANSACTION_SECONDS = 0.2


@dataclass
class TpcB(Workload):
    """A workload derived from TPC-B, with fewer accounts per branch than the specification."""

    branches: int
    accounts_per_branch: int

    data_set, unit, growing_table = "tpc-b", "tx/s", "b_history"
    invariants = (
        "(SELECT sum(balance) FROM b_account) = (SELECT sum(balance) FROM b_branch)",
        "(SELECT coalesce(sum(delta), 0) FROM b_history) = (SELECT sum(balance) FROM b_branch)",
        """NOT EXISTS (SELECT 1 FROM b_branch AS b
            WHERE balance <> (SELECT sum(balance) FROM b_teller WHERE branch = b.id))""",
    )

    def set_up(self, client: Client) -> None:
        rng = Random(0)
        sizes = {"b_branch": 1, "b_teller": TELLERS_PER_BRANCH}
        for table, per_branch in {**sizes, "b_account": self.accounts_per_branch}.items():
            columns = "id INTEGER PRIMARY KEY, branch INT, balance BIGINT, filler TEXT"
            create(client, f"CREATE TABLE {table} ({columns})")
            keys = range(self.branches * per_branch)
            fill(client, table, ((key, key // per_branch, 0, text(rng, 84)) for key in keys))
        columns = "account INT, teller INT, branch INT, delta INT, at TIMESTAMP, filler TEXT"
        create(client, f"CREATE TABLE b_history ({columns})", "ANALYZE")

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        def run() -> None:
            teller = rng.randrange(self.branches * TELLERS_PER_BRANCH)
            branch = home = teller // TELLERS_PER_BRANCH
            if rng.random() >= LOCAL_ACCOUNT_FRACTION:
                home = (branch + rng.randrange(1, self.branches)) % self.branches
            account = home * self.accounts_per_branch + rng.randrange(self.accounts_per_branch)
            delta = rng.randint(-999_999, 999_999)
            client.transaction(partial(deposit, account, teller, branch, delta))

        def deposit(account: int, teller: int, branch: int, delta: int) -> None:
            execute = client.execute
            execute("UPDATE b_account SET balance = balance + ? WHERE id = ?", delta, account)
            execute("SELECT balance FROM b_account WHERE id = ?", account)
            execute("UPDATE b_teller SET balance = balance + ? WHERE id = ?", delta, teller)
            execute("UPDATE b_branch SET balance = balance + ? WHERE id = ?", delta, branch)
            sql = "INSERT INTO b_history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP, ?)"
            execute(sql, account, teller, branch, delta, text(rng, 22))

        return run


@dataclass
class Billing(Workload):
    """Charge an account, and replace its invoice.

    A trigger records the charge in an audit table, and a cascading key deletes the old invoice's
    lines.
    """

    accounts: int

    data_set, unit, growing_table = "billing", "tx/s", "bill_audit"
    invariants = (
        "(SELECT sum(amount) FROM bill_audit) = (SELECT sum(balance) FROM bill_account)",
        "(SELECT count(*) FROM bill_line) = 2 * (SELECT count(*) FROM bill_account)",
    )

    def set_up(self, client: Client) -> None:
        create(
            client,
            "CREATE TABLE bill_account (id INTEGER PRIMARY KEY, balance BIGINT)",
            "CREATE TABLE bill_audit (account INT, amount INT)",
            "CREATE TABLE bill_invoice (account INTEGER PRIMARY KEY REFERENCES bill_account)",
            """CREATE TABLE bill_line (
                invoice INT REFERENCES bill_invoice ON DELETE CASCADE, amount INT)""",
            "CREATE INDEX bill_line_by_invoice ON bill_line (invoice)",
        )
        audit = "INSERT INTO bill_audit VALUES (NEW.id, NEW.balance - OLD.balance)"
        client.create_trigger("bill_charged", "AFTER UPDATE ON bill_account", audit)
        keys = range(self.accounts)
        fill(client, "bill_account", ((key, 0) for key in keys))
        fill(client, "bill_invoice", ((key,) for key in keys))
        fill(client, "bill_line", ((key, 0) for key in keys for _ in range(2)))
        create(client, "ANALYZE")

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        def run() -> None:
            account = rng.randrange(self.accounts)
            client.transaction(partial(bill, account, rng.randint(100, 9999), rng.randint(1, 99)))

        def bill(account: int, price: int, fee: int) -> None:
            execute = client.execute
            sql = "UPDATE bill_account SET balance = balance + ? WHERE id = ?"
            execute(sql, price + fee, account)
            execute("DELETE FROM bill_invoice WHERE account = ?", account)
            execute("INSERT INTO bill_invoice VALUES (?)", account)
            execute("INSERT INTO bill_line VALUES (?, ?), (?, ?)", account, price, account, fee)

        return run


class SlowClient(Insert):
    """Autocommit inserts, while client 0 keeps transactions open on the same table."""

    background_clients = 1

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        def insert_and_wait() -> None:
            client.insert(self.table, [text(rng, FIELD_BYTES)])
            time.sleep(SLOW_TRANSACTION_SECONDS)

        if number == 0:
            return partial(client.transaction, insert_and_wait)
        return super().operation(client, rng, number)
