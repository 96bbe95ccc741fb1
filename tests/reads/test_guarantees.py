"""What a client can rely on when it reads, whichever process runs its queries."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import raftsql
from raftsql_common import frames
from raftsql_common.frames import Begin
from raftsql_common.stored_types import Statement, Work
from raftsql_proto import users_pb2
from tests.reads.clients import (
    ENDLESS,
    PASSWORD,
    Connect,
    add_reader,
    follower_of,
    leader_of,
    many_pages,
    port_of,
    repeating,
    trusting,
    value,
)
from tests.support.nodes import call_admin
from tests.support.raw_client import RawClient, greeting
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

OFF_THE_WRITER = "PRAGMA query_only"
"""Returns 0 on the writer's connection, and 1 on any other."""


@pytest.fixture(scope="module")
def read_only_user(secured: Secured) -> str:
    return add_reader(secured)


@pytest.fixture
def url(secured: Secured) -> str:
    return leader_of(secured).url


# The write lock.


@pytest.mark.parametrize(
    ("has_read", "sql"),
    [
        (False, "BEGIN IMMEDIATE"),
        (False, "SELECT n FROM counter FOR UPDATE"),
        (True, "SELECT n FROM counter FOR UPDATE"),
        (True, "UPDATE counter SET n = 9"),
    ],
)
def test_read_only_user_never_holds_the_write_lock(
    secured: Secured, root: Any, connect: Connect, read_only_user: str, sql: str, has_read: bool
) -> None:
    url = secured.url(port_of(leader_of(secured)), read_only_user, PASSWORD)
    client = connect(url, autocommit=False)
    if has_read:
        assert value(client, "SELECT n FROM counter") == 0
    with suppress(raftsql.ProgrammingError):
        client.execute(sql)
    assert value(client, "SELECT n FROM counter") == 0
    assert value(client, OFF_THE_WRITER) == 1
    root.execute("UPDATE counter SET n = 1")  # This would end a transaction that has the lock.
    assert value(client, "SELECT n FROM counter") == 0


@pytest.mark.parametrize("begin", [Begin.DEFERRED, Begin.IMMEDIATE, Begin.CONCURRENT])
def test_no_frame_takes_a_read_only_user_to_the_writer(
    secured: Secured, read_only_user: str, begin: Begin
) -> None:
    leader = leader_of(secured)
    hello = frames.Hello(frames.PROTOCOL, token=secured.token(read_only_user, PASSWORD))
    steps = [
        ("BEGIN", begin),
        ("BEGIN IMMEDIATE", Begin.LOCK),
        ("SAVEPOINT s", Begin.NO),
        ("DELETE FROM prices", Begin.NO),
        (OFF_THE_WRITER, Begin.LOCK),
    ]
    with RawClient(leader.address, trusting(secured)) as client:
        client.socket.sendall(greeting(hello))

        def run(sql: str, begin: Begin) -> Any:
            body = frames.encode(Statement(sql))
            client.send(frames.Run(1, Work.EXECUTE, body, transaction=1, begin=begin))
            return client.response(1)

        for step in steps:
            run(*step)
            assert frames.decode_rows(run(OFF_THE_WRITER, Begin.NO).rows) == [[1]], step
        assert not leader.status().get("write_lock_holder")


def test_leading_query_of_a_pipeline_runs_without_the_write_lock(
    root: Any, connect: Connect, url: str
) -> None:
    client = connect(url, autocommit=False)
    assert value(client, "SELECT n FROM counter") == 0
    with client.pipeline():
        before = client.execute(OFF_THE_WRITER)
        client.execute("UPDATE counter SET n = 1")
        after = client.execute(OFF_THE_WRITER)
    assert (before.fetchall(), after.fetchall()) == ([(1,)], [(0,)])


def test_query_after_a_rejected_first_write_runs_without_the_write_lock(
    root: Any, connect: Connect, url: str
) -> None:
    client = connect(url, autocommit=False)
    assert value(client, "SELECT n FROM counter") == 0
    with pytest.raises(raftsql.DatabaseError):
        client.execute("ATTACH 'file' AS another")
    assert value(client, OFF_THE_WRITER) == 1
    root.execute("UPDATE counter SET n = 1")
    assert value(client, "SELECT n FROM counter") == 0


@pytest.mark.parametrize("mode", ["READ COMMITTED", "SERIALIZABLE"])
def test_fetching_an_earlier_result_keeps_the_lock_holder_active(
    root: Any, connect: Connect, url: str, mode: str
) -> None:
    idle_seconds = 1.0
    client = connect(
        url,
        autocommit=raftsql.LEGACY_TRANSACTION_CONTROL,
        isolation_level=mode,
        idle_transaction_timeout=idle_seconds,
    )
    rows = client.execute(many_pages("other").replace("50000", "300000"))
    client.execute("UPDATE counter SET n = 1")
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(root.execute, "UPDATE counter SET n = n * 10")
        for _ in rows:
            time.sleep(1.5 * idle_seconds / 100)
        client.commit()
        waiting.result()
    assert value(root, "SELECT n FROM counter") == 10


# Conflicts.


def read_once(client: Any) -> None:
    pass


def run_many_queries(client: Any) -> None:
    for number in range(1_100):
        client.execute("SELECT n + ? FROM counter", [number]).fetchall()


def send_large_parameter(client: Any) -> None:
    client.execute("SELECT length(?)", [bytes(2 << 20)]).fetchall()


def query_missing_table(client: Any) -> None:
    with pytest.raises(raftsql.OperationalError, match="no such table"):
        client.execute("SELECT * FROM missing")


def exceed_statement_timeout(client: Any) -> None:
    client.execute("PRAGMA statement_timeout = 50")
    with pytest.raises(raftsql.TimedOut):
        client.execute(ENDLESS)
    client.execute("PRAGMA statement_timeout = 30000")


def leave_result_open(client: Any) -> Any:
    return client.execute(many_pages("counter"))


@pytest.mark.parametrize(
    "read_more",
    [
        read_once,
        run_many_queries,
        send_large_parameter,
        query_missing_table,
        exceed_statement_timeout,
        leave_result_open,
    ],
)
def test_first_write_conflicts_only_if_the_rows_that_were_read_have_changed(
    root: Any, connect: Connect, url: str, read_more: Callable[[Any], object]
) -> None:
    client = connect(url, autocommit=False, replay_transactions=False)

    def increment_during(concurrent_write: str) -> None:
        seen = value(client, "SELECT n FROM counter")
        _kept_open = read_more(client)
        root.execute(concurrent_write)
        client.execute("UPDATE counter SET n = ?", [seen + 1])
        client.commit()

    increment_during("UPDATE other SET n = n + 1")
    with pytest.raises(raftsql.SerializationFailure):
        increment_during("UPDATE counter SET n = n + 10")
    assert value(root, "SELECT n FROM counter") == 11


@pytest.mark.parametrize(
    ("query", "change"),
    [
        ("VALUES ((SELECT n FROM other))", "UPDATE other SET n = 1"),
        ("PRAGMA table_info(other)", "ALTER TABLE other ADD COLUMN m"),
        ("PRAGMA user_version", "PRAGMA user_version = {}"),
    ],
)
def test_every_kind_of_query_counts_as_a_read(
    root: Any, connect: Connect, url: str, query: str, change: str
) -> None:
    client = connect(url, autocommit=False)
    assert value(client, "SELECT n FROM counter") == 0
    client.execute(query).fetchall()
    root.execute(change.format(value(root, "PRAGMA user_version") + 1))
    with pytest.raises(raftsql.SerializationFailure):
        client.execute("UPDATE counter SET n = 1")


# Permissions and bookmarks.


@pytest.mark.parametrize("consistency", ["stale", "session"])
def test_follower_never_shows_rows_that_were_written_after_a_revocation(
    secured: Secured, root: Any, connect: Connect, url: str, consistency: str
) -> None:
    """The follower is paused, so that it applies the revocation and the rows together."""
    user, follower = add_reader(secured), follower_of(secured)
    client = connect(secured.url(port_of(follower), user, PASSWORD), consistency=consistency)

    def read() -> object:
        try:
            return value(client, "SELECT n FROM counter")
        except raftsql.ProgrammingError:
            return "denied"

    with repeating(read) as seen:
        follower.pause()
        try:
            revoke = users_pb2.ChangeRequest(user=user, revoke=users_pb2.RevokePermission())
            call_admin(url, "Change", revoke)
            root.execute("UPDATE counter SET n = 'secret'")
        finally:
            follower.resume()
        wait_until(lambda: seen[-1] != 0, "the follower to catch up")
    assert set(seen) == {0, "denied"}


def index_of(connection: Any) -> int:
    return int(connection.bookmark.split(":")[-2])


@pytest.mark.parametrize("consistency", ["stale", "session"])
def test_bookmark_covers_the_rows_that_were_read(
    secured: Secured, root: Any, connect: Connect, consistency: str
) -> None:
    follower = follower_of(secured)
    client = connect(follower.url, consistency=consistency)
    client.bookmark = root.bookmark
    client.execute("SELECT 1", consistency="session")
    written_at = [index_of(root)]
    with repeating(lambda: (value(client, "SELECT n FROM counter"), index_of(client))) as reads:
        for _ in range(20):
            root.execute("UPDATE counter SET n = n + 1")
            written_at.append(index_of(root))
    assert all(written_at[number] <= index for number, index in reads)
    assert index_of(client) <= follower.status()["applied_index"]
