"""The driver doesn't wait for a SAVEPOINT or RELEASE that can't fail by itself."""

import inspect
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

import raftsql
from raftsql import Connection
from raftsql_driver.failover.session import Routes
from raftsql_driver.transactions.transaction_client import MAX_SENT_AHEAD
from tests.driver.fake import FakeServer
from tests.support.admin_cluster import AdminCluster

INSERT = "INSERT INTO t(b) VALUES ('x')"


def waits_for(server: FakeServer, connection: Connection, sql: str) -> bool:
    """Return whether the driver waits for the response to a statement."""
    server.faults.drop_responses = -1
    try:
        connection.execute(sql, timeout=0.05)
    except raftsql.TimedOut:
        return True
    return False


@pytest.mark.parametrize(
    ("sql", "waits"),
    [
        ('SAVEPOINT "s140_x1"', False),
        ("release savepoint OPEN", False),
        ("RELEASE unknown", True),
        ("ROLLBACK TO open", True),
        ("SAVEPOINT select", True),
        ('SAVEPOINT "raftsql outer"', True),
    ],
)
def test_waits_only_if_statement_can_fail(
    server: FakeServer, table: Connection, sql: str, waits: bool
) -> None:
    table.execute(INSERT)
    table.execute("SAVEPOINT open")
    table.execute(INSERT)
    assert waits_for(server, table, sql) is waits
    server.faults.drop_responses = 0


@pytest.mark.parametrize("earlier", ["read", "error", "many savepoints"])
def test_waits_for_savepoint_after(server: FakeServer, table: Connection, earlier: str) -> None:
    table.execute("BEGIN")
    table.execute("SELECT 1" if earlier == "read" else INSERT)
    if earlier == "error":
        with pytest.raises(raftsql.IntegrityError):
            table.execute("INSERT INTO t(a) VALUES (1)")
    for _ in range(MAX_SENT_AHEAD if earlier == "many savepoints" else 0):
        table.execute("SAVEPOINT s")
    assert waits_for(server, table, "SAVEPOINT s")
    server.faults.drop_responses = 0


def test_lost_response_does_not_fail_commit_that_was_applied(
    server: FakeServer, table: Connection
) -> None:
    table.execute(INSERT)
    table.execute("SAVEPOINT s")
    table.execute("SELECT 1")
    server.faults.drop_responses = 1
    table.execute("RELEASE s")
    table.commit()
    assert table.execute("SELECT count(*) FROM t").fetchone() == (1,)


# On real nodes.


class StingyNodes(AdminCluster):
    """Nodes whose quota has no room for a statement that names the savepoint `over_quota`."""

    program = (sys.executable, "-m", "tests.driver.transactions.stingy_node")


@pytest.fixture(scope="module")
def stingy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminCluster]:
    with StingyNodes(tmp_path_factory.mktemp("stingy") / "nodes", 3) as nodes:
        yield nodes


Call = Callable[..., Awaitable[Any]]


@pytest.fixture(params=["leader", "follower"])
def node(request: pytest.FixtureRequest, stingy: AdminCluster) -> str:
    """The address of the node to which the driver sends everything."""
    return stingy.node(getattr(stingy, request.param)()).address


@pytest.fixture(params=[raftsql.connect, raftsql.AsyncConnection.connect], ids=["sync", "asyncio"])
async def call(
    request: pytest.FixtureRequest, stingy: AdminCluster, node: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Call]:
    """A function that calls a method of either driver's connection, which has inserted a row."""

    async def result_of(value: Any) -> Any:
        return await value if inspect.isawaitable(value) else value

    async def call(method: str, *arguments: Any) -> Any:
        return await result_of(getattr(connection, method)(*arguments))

    stingy.drop_all()
    connection = await result_of(request.param(stingy.url))
    await call("execute", "CREATE TABLE t(b)")
    monkeypatch.setattr(Routes, "write_node", lambda *_: node)
    await call("execute", INSERT)
    yield call
    await call("close")


async def assert_only_rolls_back(nodes: AdminCluster, call: Call) -> None:
    for arguments in ("execute", INSERT), ("execute", "SAVEPOINT other"), ("commit",):
        with pytest.raises(raftsql.TransactionLost, match="roll back first"):
            await call(*arguments)
    await call("rollback")
    with closing(raftsql.connect(nodes.url)) as other:
        assert other.execute("SELECT count(*) FROM t").fetchone() == (0,)


NEXT = {
    "write": ("execute", INSERT),
    "rollback to": ("execute", "ROLLBACK TO over_quota"),
    "commit": ("commit",),
}


@pytest.mark.e2e
@pytest.mark.parametrize("following", NEXT)
async def test_next_statement_raises_quota_error(
    stingy: AdminCluster, call: Call, following: str
) -> None:
    await call("execute", "SAVEPOINT over_quota")
    with pytest.raises(raftsql.TransactionLost, match="quota exceeded"):
        await call(*NEXT[following])
    await assert_only_rolls_back(stingy, call)


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.parametrize("following", ["write", "commit"])
async def test_next_statement_raises_error_of_failover(
    stingy: AdminCluster, call: Call, following: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await call("execute", "SELECT random()")  # A replay gets another result.
    leader = stingy.leader()
    stingy.kill(leader)
    try:
        await call("execute", "SAVEPOINT s")
        monkeypatch.undo()  # A retried COMMIT must find the next leader.
    finally:
        stingy.start(leader)
        stingy.wait_for_leader(voters=3)
    with pytest.raises(raftsql.TransactionLost) as caught:
        await call(*NEXT[following])
    assert "SAVEPOINT" in caught.value.__notes__[0]
    await assert_only_rolls_back(stingy, call)


@pytest.mark.e2e
@pytest.mark.slow
async def test_savepoint_survives_a_replay(stingy: AdminCluster, call: Call) -> None:
    assert stingy.run("transfer").code == 0
    await call("execute", "SAVEPOINT s")
    await call("execute", INSERT)
    await call("execute", "ROLLBACK TO s")
    await call("commit")
    with closing(raftsql.connect(stingy.url)) as other:
        assert other.execute("SELECT count(*) FROM t").fetchone() == (1,)
