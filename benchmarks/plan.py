"""The scenarios, in the order in which they run and appear in the documentation."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

from benchmarks import results
from benchmarks.results import CONCURRENT, ETCD, LOCAL, POSTGRESQL, RAFTSQL, RQLITE, SQLITE
from benchmarks.systems.base import Table
from benchmarks.workloads.base import Workload
from benchmarks.workloads.checkout import Checkout
from benchmarks.workloads.cold import CachedRead, ColdRecords
from benchmarks.workloads.orm import DJANGO_CLASSES, SQLALCHEMY_CLASSES, Page, StatementClass
from benchmarks.workloads.records import BulkLoad, Insert, ReadUpdate, Ycsb
from benchmarks.workloads.tpcc import TpcC
from benchmarks.workloads.transactions import Billing, Order, SlowClient, TpcB

REPLICATED = (RAFTSQL, RQLITE, ETCD, POSTGRESQL)
TRANSACTIONAL = (RAFTSQL, CONCURRENT, POSTGRESQL)
FAILOVER = (RAFTSQL, RQLITE, ETCD)
WITH_DQLITE = (RAFTSQL, results.DQLITE, POSTGRESQL)
WITH_PATRONI = (RAFTSQL, results.PATRONI, results.PATRONI_TIGHT)
CRASH, HOST_LOSS, SWITCHOVER = "patroni-crash", "patroni-host-loss", "patroni-switchover"
COLD_FAILOVER, COLD_TRANSACTIONS = "cold-failover", "cold-transactions"
COLD_READS, COLD_CACHED_READ = "cold-read", "cold-cached-read"

TASK_COUNTS = (1, 8, 64, 256)
CLUSTER_SIZES = {
    "1 voter": (1, 0),
    "3 voters": (3, 0),
    "5 voters": (5, 0),
    "3 + 2 learners": (3, 2),
}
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


def comparisons(shrink: int = 1) -> list[Scenario]:
    """Return the scenarios that compare systems. `shrink` divides the sizes of the data sets."""
    insert = Insert()
    read = _read(shrink)
    raw = results.RQLITE_RAW
    read_variants = results.QUORUM, results.RQLITE_WEAK, raw

    def ycsb(letter: str, read_fraction: float) -> Scenario:
        workload = Ycsb(Table("usertable", fields=10), 10_000 // shrink, read_fraction)
        title = f"YCSB {letter}, 16 processes"
        return Scenario(f"ycsb-{letter.lower()}", title, workload, (*REPLICATED, raw), 16)

    tpc_b = TpcB(branches=100, accounts_per_branch=1000 // shrink)
    tpc_c = TpcC(warehouses=4, customers=max(6, 90 // shrink), items=5000 // shrink)
    checkout = Checkout(customers=10_000 // shrink, products=2000 // shrink)
    return [
        Scenario("insert-1", "Inserts, 1 client", insert, (*REPLICATED, raw)),
        Scenario("insert-tasks", "Inserts, 64 tasks", insert, REPLICATED, tasks=64),
        Scenario("insert-processes", "Inserts, 16 processes", insert, (*REPLICATED, raw), 16),
        Scenario("read-1", "Reads by key, 1 client", read, (*REPLICATED, LOCAL, *read_variants)),
        Scenario("read-tasks", "Reads by key, 64 tasks", read, REPLICATED, tasks=64),
        Scenario("read-processes", "Reads by key, 16 processes", read,
                 (*REPLICATED, *read_variants), 16),
        ycsb("A", 0.5),
        ycsb("B", 0.95),
        ycsb("C", 1.0),
        Scenario("bulk-load", "Bulk load, 1 client", BulkLoad(), REPLICATED),
        Scenario("django-checkout", "Django checkout, 4 processes", checkout,
                 (results.LOGIN, results.LOGIN_CONCURRENT, POSTGRESQL), 4),
        Scenario("tpc-b", "TPC-B (derived), 16 processes", tpc_b, TRANSACTIONAL, 16),
        Scenario("tpc-c", "TPC-C (derived), 8 processes", tpc_c, TRANSACTIONAL, 8, time_factor=3),
        Scenario("order", "ORM order, 16 processes", Order(10_000 // shrink), TRANSACTIONAL, 16),
        Scenario("slow-client", "Inserts beside a slow transaction, 4 processes", SlowClient(),
                 TRANSACTIONAL, processes=5),
    ]  # fmt: skip


def triggers(shrink: int = 1) -> Scenario:
    title = "A trigger and a cascading key, 16 processes"
    return Scenario("triggers", title, Billing(10_000 // shrink), TRANSACTIONAL, 16)


def orm_page(shrink: int = 1) -> Scenario:
    """Return the Django page with the settings that the guide recommends."""
    page = Page(PEOPLE // shrink, is_atomic=True)
    return Scenario("orm-page", "Django page", page, (results.LOGIN, POSTGRESQL, SQLITE), 2)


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


def dqlite_comparisons(shrink: int = 1) -> list[Scenario]:
    """Return the scenarios that compare raftsql with dqlite and PostgreSQL.

    A run replaces all results of a scenario. These have their own names, so that measuring them
    leaves the comparison with rqlite as it is.
    """
    return [
        replace(scenario, name=f"dqlite-{scenario.name}", systems=WITH_DQLITE)
        for scenario in comparisons(shrink)
        if scenario.name in ("insert-1", "insert-processes", "read-1", "read-processes", "tpc-b")
    ]


def client_scaling(tasks: int, shrink: int = 1) -> list[Scenario]:
    return [
        Scenario(f"clients-insert-{tasks}", "Inserts", Insert(), tasks=tasks),
        Scenario(f"clients-read-{tasks}", "Reads by key", _read(shrink), tasks=tasks),
    ]


def cluster_scaling(size: str) -> list[Scenario]:
    voters, learners = CLUSTER_SIZES[size]
    return [Scenario(f"nodes-{voters}-{learners}", "Inserts, 64 tasks", Insert(), tasks=64)]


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
    scenario = partial(Scenario, systems=(RAFTSQL, POSTGRESQL), networks=[results.OWN_DISKS])
    return [
        scenario(COLD_READS, "Random reads per second, 32 clients", reads, processes=32),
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
