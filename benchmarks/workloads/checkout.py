"""A shop's checkout in Django's ORM.

The transaction has the statements that ordinary applications send: `get_or_create()`, inserts with
foreign keys, updates, IN lists, a savepoint, and `bulk_create()` with and without an upsert.
"""

from dataclasses import dataclass
from random import Random

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation, Workload

MAX_PRODUCTS_PER_ORDER = 5
NEW_CUSTOMER_FRACTION = 0.2


@dataclass
class Checkout(Workload):
    customers: int
    products: int

    data_set, unit, growing_table = "checkout", "tx/s", "store_order"
    invariants = (
        "(SELECT sum(spent) FROM store_customer) = (SELECT sum(total) FROM store_order)",
        "(SELECT sum(total) FROM store_order) = (SELECT sum(price) FROM store_line)",
        "(SELECT sum(times) FROM store_purchase) = (SELECT count(*) FROM store_line)",
    )

    def set_up(self, client: Client) -> None:
        from benchmarks.workloads import store  # Importing it configures Django.

        store.create_data(client, self.customers, self.products)

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        from benchmarks.workloads import store

        check_out = store.connect(client)

        def run() -> None:
            is_new = rng.random() < NEW_CUSTOMER_FRACTION
            customer = rng.getrandbits(64) if is_new else rng.randrange(self.customers)
            size = rng.randint(1, MAX_PRODUCTS_PER_ORDER)
            check_out(store.email_of(customer), rng.sample(range(1, self.products + 1), size))

        return run
