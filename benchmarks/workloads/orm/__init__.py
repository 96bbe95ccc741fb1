"""What applications send through Django and SQLAlchemy: a whole page, and classes of statements.

An operation's time includes the ORM, and therefore its converters. Client 0 commits in the
background, because each commit empties SQLite's page caches.

Importing another module of this package configures Django, so these are imported on first use.
"""

import time
from abc import abstractmethod
from dataclasses import dataclass
from random import Random

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation, Workload

PAGE_QUERIES = 40
WRITER_PAUSE_SECONDS = 0.1
QUERY_TEXTS = 300

DJANGO_CLASSES = {
    "narrow_autocommit": "10 narrow rows by key, autocommit",
    "narrow": "10 narrow rows by key",
    "wide_autocommit": "10 wide rows by key, autocommit",
    "wide": "10 wide rows by key",
    "wide_after_write": "10 wide rows after a write",
    "many_texts": f"10 of {QUERY_TEXTS} query texts",
    "small_joins": "10 joins of 20 rows",
    "subqueries": "10 subqueries",
    "short_list": "`IN`, 1 to 100 keys",
    "long_list": "`IN`, 500 to 999 keys",
    "small_result": "100 wide rows",
    "wide_result": "5,000 wide rows",
    "long_result": "100,000 narrow rows",
    "scan": "Scan of 20,000 rows",
    "large_join": "Join of 20,000 rows",
    "skewed_range": "Range that needs statistics",
    "skewed_join": "Join that needs statistics",
    "by_month": "`TruncMonth` of 20,000 rows",
    "date_hierarchy": "`date_hierarchy` of 100,000 rows",
    "annotated_page": "Newest 20 rows with `Count()`",
    "queue_poll": "Queue poll beside 100,000 finished jobs",
    "reconnect": "New connection and a query",
    "save": "`get()` and `save()`",
    "savepoints": "10 inserts in savepoints",
    "bulk_create": "`bulk_create()`, 50 to 300 rows",
    "bulk_update": "`bulk_update()`, 10 to 200 rows",
    "update_list": "`UPDATE` with 100 to 900 keys",
}
"""The title of each method of `DjangoStatements`."""

SQLALCHEMY_CLASSES = {
    "get": "SQLAlchemy: 10 `get()`",
    "first": "SQLAlchemy: 10 `first()`",
    "joinedload": "SQLAlchemy: `joinedload()`",
    "selectinload": "SQLAlchemy: `selectinload()`",
    "edit": "SQLAlchemy: edit 20 objects",
    "add_all": "SQLAlchemy: `add_all()`, 200 objects",
}
"""The title of each method of `SqlAlchemyStatements`."""


@dataclass
class Market(Workload):
    """A marketplace in which each person owns four items, and has bought twenty."""

    people: int

    data_set = "market"
    background_clients = 1

    @property
    def items(self) -> int:
        return 4 * self.people

    def set_up(self, client: Client) -> None:
        from benchmarks.workloads.orm import models

        models.create_data(client, self)

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        def write() -> None:
            client.execute("UPDATE market_person SET visits = visits + 1 WHERE id = 1")
            time.sleep(WRITER_PAUSE_SECONDS)

        return write if number < self.background_clients else self.request(client, rng)

    @abstractmethod
    def request(self, client: Client, rng: Random) -> Operation:
        """Return the operation to measure."""


@dataclass
class Page(Market):
    is_atomic: bool
    """Whether to use `ATOMIC_REQUESTS`, which covers the view's queries but not the template's."""

    unit = "pages/s"

    def request(self, client: Client, rng: Random) -> Operation:
        from benchmarks.workloads.orm import page

        return page.connect(client, rng, self)


@dataclass
class StatementClass(Market):
    name: str

    def request(self, client: Client, rng: Random) -> Operation:
        from benchmarks.workloads.orm import django_statements, sqlalchemy_statements

        module = django_statements if self.name in DJANGO_CLASSES else sqlalchemy_statements
        return module.connect(client, rng, self)
