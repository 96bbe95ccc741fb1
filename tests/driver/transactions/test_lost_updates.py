"""In every client, the consistency level has no effect on whether an update can be lost.

Each case reads a counter, lets another connection try to add 10, and writes back the value plus 1.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import product
from typing import Any, get_args
from urllib.parse import urlencode

import pytest

import raftsql
from tests.support.admin_cluster import AdminCluster
from tests.support.local_reads import LOCAL_READS, read_locally
from tests.support.nodes import NO_ELECTIONS

pytestmark = pytest.mark.e2e

READ = "SELECT n FROM counter"

OUTCOMES = {
    "READ COMMITTED": "lost",
    "SERIALIZABLE": "conflict",
    "SERIALIZABLE IMMEDIATE": "locked",
    "CONCURRENT": "conflict",
}
"""The outcome at each isolation level. With FOR UPDATE, it is always "locked"."""

Execute = Callable[[str], Any]


@dataclass
class Case:
    location: str
    isolation: Any
    consistency: Any
    way: str
    """Where the consistency level is set."""

    def level(self, way: str) -> dict[str, Any]:
        return {"consistency": self.consistency} if way == self.way else {}

    @property
    def url(self) -> str:
        return self.location + (f"&consistency={self.consistency}" if self.way == "url" else "")


# Each client yields a function that runs SQL in its transaction, and then commits.


@contextmanager
def blocking(case: Case) -> Iterator[Execute]:
    connection = raftsql.connect(case.url, isolation_level=case.isolation, **case.level("connect"))
    if case.way == "attribute":
        connection.consistency = case.consistency
    with closing(connection), connection:
        cursor = connection.cursor(**case.level("cursor"))
        yield lambda sql: cursor.execute(sql, **case.level("statement")).fetchall()


@contextmanager
def asynchronous(case: Case) -> Iterator[Execute]:
    async def execute(sql: str) -> Any:
        cursor = connection.cursor(**case.level("cursor"))
        return await (await cursor.execute(sql, **case.level("statement"))).fetchall()

    options = {"isolation_level": case.isolation, **case.level("connect")}
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        connection = runner.run(raftsql.AsyncConnection.connect(case.url, **options))
        if case.way == "attribute":
            connection.consistency = case.consistency
        try:
            yield lambda sql: runner.run(execute(sql))
            runner.run(connection.commit())
        finally:
            runner.run(connection.close())


@contextmanager
def sqlalchemy(case: Case) -> Iterator[Execute]:
    def execute(sql: str) -> Any:
        result = connection.execute(library.text(sql), execution_options=case.level("statement"))
        return result.returns_rows and result.all()

    library = pytest.importorskip("sqlalchemy")
    engine = library.create_engine(
        case.url,
        isolation_level=case.isolation,
        connect_args=case.level("connect"),
        poolclass=library.pool.NullPool,
    )
    with engine.execution_options(**case.level("engine")).begin() as connection:
        connection.execution_options(**case.level("connection"))
        yield execute


@contextmanager
def django(case: Case) -> Iterator[Execute]:
    pytest.importorskip("django")
    from django.db import ConnectionHandler, connections, transaction

    from tests.django.conftest import configured

    configured()
    from raftsql.django import read_barrier

    options = {"isolation_level": case.isolation, **case.level("connect"), **case.level("barrier")}
    settings = {"ENGINE": "raftsql.django", "NAME": case.url, "OPTIONS": options}
    with ExitStack() as stack:
        database = connections["tested"] = ConnectionHandler({"default": settings})["default"]
        stack.callback(connections.__delitem__, "tested")
        stack.callback(database.close)
        cursor = database.cursor()
        if case.way == "cursor":
            cursor.cursor.consistency = case.consistency
        barrier = read_barrier() if case.way == "barrier" else nullcontext()
        with barrier, transaction.atomic(using="tested"):
            yield lambda sql: cursor.execute(sql).fetchall()


WAYS = {
    blocking: ["url", "connect", "attribute", "cursor", "statement"],
    asynchronous: ["url", "connect", "attribute", "cursor", "statement"],
    sqlalchemy: ["url", "connect", "engine", "connection", "statement"],
    django: ["url", "connect", "cursor", "barrier"],
}


@pytest.fixture(scope="module")
def shared_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminCluster]:
    directory = tmp_path_factory.mktemp("shared") / "nodes"
    with AdminCluster(directory, 2, *NO_ELECTIONS, *LOCAL_READS) as nodes:
        yield nodes


@pytest.fixture
def other(nodes: AdminCluster) -> Iterator[raftsql.Connection]:
    """Create the counter, wait until every read can see it, and yield the other connection."""
    with closing(raftsql.connect(nodes.url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE counter AS SELECT 0 n")
        replica = nodes.data(nodes.follower())
        with closing(raftsql.connect(nodes.url, replica=replica, consistency="session")) as local:
            local.read_barrier()
            read_locally(local, READ)
        yield connection


def location(nodes: AdminCluster, reads: str) -> str:
    options = {
        "remote": {},
        "spread": {"load_balance_hosts": "random"},
        "local": {"replica": str(nodes.data(nodes.follower()))},
    }[reads]
    return f"raftsql:///?{urlencode({'host': nodes.addresses, **options}, doseq=True)}"


def observe(transaction: Any, read: str, other: Any, is_locked: Callable[[], bool]) -> str:
    """Interleave a transaction with the other connection's write, and return the outcome."""
    ((before,),) = other.execute(READ)
    try:
        with transaction as execute:
            ((value,),) = execute(read)
            if not (locked := is_locked()):
                other.execute("UPDATE counter SET n = n + 10")
            execute(f"UPDATE counter SET n = {value + 1}")
    except Exception as error:
        if raftsql.SerializationFailure not in (type(error), type(error.__cause__)):
            raise
        assert other.execute(READ).fetchall() == [(before + 10,)]
        return "conflict"
    return "locked" if locked and other.execute(READ).fetchall() == [(before + 1,)] else "lost"


@pytest.fixture
def is_locked(nodes: AdminCluster) -> Callable[[], bool]:
    leader = nodes.leader()
    return lambda: bool(nodes.status(leader)["write_lock_holder"])


@pytest.mark.parametrize("reads", ["remote", "spread", "local"])
@pytest.mark.parametrize("client", WAYS)
def test_only_isolation_level_and_statement_decide(nodes, other, is_locked, client, reads):
    url = location(nodes, reads)
    for options in product(OUTCOMES, get_args(raftsql.ConsistencyLevel), WAYS[client]):
        case = Case(url, *options)
        assert observe(client(case), READ, other, is_locked) == OUTCOMES[case.isolation], case
        assert observe(client(case), f"{READ} FOR UPDATE", other, is_locked) == "locked", case


@pytest.mark.parametrize("level", [None, "SERIALIZABLE", "SERIALIZABLE IMMEDIATE", "CONCURRENT"])
def test_block_is_serializable(nodes, other, is_locked, level):
    @contextmanager
    def block() -> Iterator[Execute]:
        connection = raftsql.connect(location(nodes, "local"), isolation_level="READ COMMITTED")
        with closing(connection), connection.transaction(level):
            yield lambda sql: connection.execute(sql, consistency="stale").fetchall()

    assert observe(block(), READ, other, is_locked) == OUTCOMES[level or "SERIALIZABLE"]


def test_stale_query_with_default_settings_needs_no_leader(cluster):
    library = pytest.importorskip("sqlalchemy")
    cluster.start_nodes(2)
    leader = cluster.leader()
    (follower,) = (node for node in cluster.nodes if node is not leader)
    leader.kill()
    with closing(raftsql.connect(follower.url)) as connection:
        assert connection.execute("SELECT 1", consistency="stale").fetchall() == [(1,)]
    engine = library.create_engine(follower.url, pool_pre_ping=True)
    for _ in range(2):  # A new connection is not pinged.
        with engine.execution_options(consistency="stale").begin() as connection:
            assert connection.exec_driver_sql("SELECT 1").all() == [(1,)]
    engine.dispose()
