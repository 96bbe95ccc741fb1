"""The scenarios, in the order in which they run and appear in the documentation."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from benchmarks import results
from benchmarks.results import CONCURRENT, LOCAL, POSTGRESQL, RAFTSQL
from benchmarks.systems.base import Table
from benchmarks.workloads.base import Workload
from benchmarks.workloads.checkout import Checkout
from benchmarks.workloads.cold import CachedRead, ColdRecords
from benchmarks.workloads.orm import DJANGO_CLASSES, SQLALCHEMY_CLASSES, Page, StatementClass
from benchmarks.workloads.records import Insert, ReadUpdate
from benchmarks.workloads.tpcc import TpcC
from benchmarks.workloads.transactions import Billing, SlowClient, TpcB

REPLICATED = (RAFTSQL, POSTGRESQL)
TRANSACTIONAL = (RAFTSQL, CONCURRENT, POSTGRESQL)
WITH_PATRONI = (RAFTSQL, results.PATRONI)
CRASH, HOST_LOSS, SWITCHOVER = "patroni-crash", "patroni-host-loss", "patroni-switchover"
COLD_FAILOVER, COLD_TRANSACTIONS = "cold-failover", "cold-transactions"
COLD_CACHED_READ = "cold-cached-read"

TASK_COUNTS = (1, 8, 64, 256)
DATABASE_SIZES_MB = (5, 50, 500)
LARGE_MB = 5000
COLD_MB = 1600
DATABASES = 16
PEOPLE = 5000
BIG_TABLE = Table("big", fields=1)
BIG_RECORD_BYTES = 1000


@dataclass(frozen=True)
class Scenario:
    name: str
    title: str
    workload: Workload
    systems: Sequence[str] = (RAFTSQL,)
    processes: int = 1
    tasks: int = 0
    """The number of asyncio clients in each process, or 0 for one blocking client."""
    time_factor: float = 1
    """The factor by which to lengthen each turn, which must be much longer than one operation."""
    networks: Sequence[str] = ()
    """The networks on which to measure, if not all."""


def records(shrink: int = 1) -> list[Scenario]:
    """Return the autocommit statements. `shrink` divides the sizes of the data sets."""
    insert, read = Insert(), _read(shrink)
    return [
        Scenario("insert-1", "Inserts, 1 client", insert, REPLICATED),
        Scenario("insert-processes", "Inserts, 16 clients", insert, REPLICATED, 16),
        Scenario("read-1", "Reads by key, 1 client", read, REPLICATED),
        Scenario("read-processes", "Reads by key, 16 clients", read, REPLICATED, 16),
    ]


def transactions(shrink: int = 1) -> list[Scenario]:
    """Return the scenarios that run by default, with `CONCURRENT`, and on PostgreSQL."""
    checkout = Checkout(customers=10_000 // shrink, products=2000 // shrink)
    tpc_b = TpcB(branches=100, accounts_per_branch=1000 // shrink)
    tpc_c = TpcC(warehouses=4, customers=max(6, 90 // shrink), items=5000 // shrink)
    return [
        Scenario("django-checkout", "Django checkout, 4 clients", checkout,
                 (results.LOGIN, results.LOGIN_CONCURRENT, POSTGRESQL), 4),
        Scenario("tpc-b", "TPC-B, 16 clients", tpc_b, TRANSACTIONAL, 16),
        Scenario("tpc-c", "TPC-C, 8 clients", tpc_c, TRANSACTIONAL, 8, time_factor=3),
        Scenario("slow-client", "Inserts beside a slow transaction", SlowClient(),
                 TRANSACTIONAL, processes=5),
        Scenario("triggers", "Triggers, 16 clients", Billing(10_000 // shrink), TRANSACTIONAL, 16),
    ]  # fmt: skip


def orm_page(shrink: int = 1) -> Scenario:
    """Return the Django page with the settings that the guide recommends."""
    page = Page(PEOPLE // shrink, is_atomic=True)
    return Scenario("orm-page", "Django page", page, (results.LOGIN, POSTGRESQL), 2)


def orm_local_page(shrink: int = 1) -> Scenario:
    """Return the same page with local reads."""
    return replace(orm_page(shrink), name="orm-local-page", systems=(LOCAL, POSTGRESQL))


def orm_reads(shrink: int = 1) -> Scenario:
    """Return the same page without a transaction, so that its reads can leave the leader."""
    page = Page(PEOPLE // shrink, is_atomic=False)
    systems = RAFTSQL, results.SPREAD, results.LEARNERS, LOCAL
    return Scenario(
        "orm-reads", "Read-only page", page, systems, 2, time_factor=2, networks=[results.LOOPBACK]
    )


def spread_reads(shrink: int = 1) -> Scenario:
    """Return reads by key on the same systems, without an ORM or a writer."""
    return replace(
        orm_reads(), name="spread-reads", title="Reads by key, 2 processes", workload=_read(shrink)
    )


def orm_classes(shrink: int = 1) -> list[Scenario]:
    """Return the classes of statements. Only their latency is reported, so turns can be short."""
    return [
        Scenario(
            f"orm-{name.replace('_', '-')}",
            title,
            StatementClass(PEOPLE // shrink, name),
            (results.LOGIN, POSTGRESQL),
            processes=2,
            time_factor=0.2,
            networks=[results.LOOPBACK],
        )
        for name, title in (DJANGO_CLASSES | SQLALCHEMY_CLASSES).items()
    ]


def orm_advised(shrink: int = 1) -> list[Scenario]:
    """Return the classes that need statistics, for a database that has followed its advice."""
    return [
        replace(each, name=advised_name(each.name), title=f"{each.title}, advised")
        for each in orm_classes(shrink)
        if each.name.startswith("orm-skewed")
    ]


def advised_name(name: str) -> str:
    """Return the name under which a class's results after the advice are stored, if it has any."""
    return f"orm-advised-{name.removeprefix('orm-').removeprefix('skewed-')}"


def client_scaling(tasks: int, shrink: int = 1) -> list[Scenario]:
    return [
        Scenario(f"clients-insert-{tasks}", "Inserts", Insert(), tasks=tasks),
        Scenario(f"clients-read-{tasks}", "Reads by key", _read(shrink), tasks=tasks),
    ]


def size_scaling(megabytes: int, shrink: int = 1) -> list[Scenario]:
    """Return the scenarios for a database that `operations.create_database` has created."""
    read, update = (
        ReadUpdate(BIG_TABLE, big_records(megabytes, shrink), fraction, BIG_RECORD_BYTES)
        for fraction in (1.0, 0.0)
    )
    return [
        Scenario(f"size-read-{megabytes}", "Reads by key, 64 tasks", read, tasks=64),
        Scenario(f"size-update-{megabytes}", "Updates by key, 64 tasks", update, tasks=64),
    ]


def cold_table(shrink: int = 1, read_fraction: float = 1.0) -> ColdRecords:
    return ColdRecords(BIG_TABLE, big_records(COLD_MB, shrink), read_fraction, BIG_RECORD_BYTES)


def cold_comparisons(shrink: int = 1) -> list[Scenario]:
    """Return the scenarios with more data than memory. The first one loads the large table."""
    reads, updates = cold_table(shrink), cold_table(shrink, read_fraction=0.0)
    cached = CachedRead(BIG_TABLE, reads.records, 1.0, BIG_RECORD_BYTES, background_clients=32)
    scenario = partial(Scenario, systems=REPLICATED, networks=[results.OWN_DISKS])
    return [
        scenario("cold-read", "Random reads per second, 32 clients", reads, processes=32),
        scenario(COLD_CACHED_READ, "A cached read beside them, median (ms)", cached, processes=33),
        scenario("cold-insert-1", "Inserts of 3 KB per second, 1 client", Insert(3000)),
        scenario("cold-insert-16", "Inserts of 1 KB per second, 16 clients", Insert(1000),
                 processes=16),
        scenario("cold-update", "Random updates per second, 16 clients", updates, processes=16),
    ]  # fmt: skip


def big_records(megabytes: int, shrink: int) -> int:
    return megabytes * 1_000_000 // 1024 // shrink  # Four records fill a page of 4 KiB.


def _read(shrink: int) -> Workload:
    return ReadUpdate(Table("records", fields=1), 10_000 // shrink, read_fraction=1.0)
