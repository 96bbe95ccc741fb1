"""A COMMIT that is sent together with its statements, on real nodes."""

from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

import raftsql
from raftsql import Connection
from raftsql_driver.failover.session import Routes
from tests.support.admin_cluster import AdminCluster

pytestmark = pytest.mark.e2e

INSERT = "INSERT INTO item(name) VALUES ('a')"

FAILURES: dict[str, tuple[str, type[raftsql.Error]]] = {
    "constraint": ("INSERT INTO item(name) VALUES (NULL)", raftsql.IntegrityError),
    "schema": ("INSERT INTO missing VALUES (1)", raftsql.OperationalError),
    "query": ("SELECT missing FROM item", raftsql.OperationalError),
    "validation": ("INSERT INTO item(name) VALUES (sqlite_version())", raftsql.DatabaseError),
}


@pytest.fixture(params=["leader", "follower"])
def connection(
    request: pytest.FixtureRequest, nodes: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Connection]:
    """A connection that sends everything to one node, which forwards it if necessary."""
    with closing(raftsql.connect(nodes.url, autocommit=True)) as connection:
        connection.executescript(
            "CREATE TABLE item(id INTEGER PRIMARY KEY, name NOT NULL,"
            " parent REFERENCES item DEFERRABLE INITIALLY DEFERRED)"
        )
        address = nodes.node(getattr(nodes, request.param)()).address
        monkeypatch.setattr(Routes, "write_node", lambda *_: address)
        yield connection


def run(connection: Connection, mode: raftsql.TransactionMode, *sql: str) -> list[raftsql.Cursor]:
    while True:
        # On a slow machine, the driver may give up on a stream.
        with suppress(raftsql.TransactionLost), connection.pipeline(), connection.transaction(mode):
            return [connection.execute(statement) for statement in sql]


def count(connection: Connection) -> int:
    return int(connection.execute("SELECT count(*) FROM item").fetchone()[0])


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE", "CONCURRENT"])
def test_commits_only_if_every_statement_succeeds(
    connection: Connection, mode: raftsql.TransactionMode
) -> None:
    for failing, error in FAILURES.values():
        for position in range(3):
            statements = [INSERT, INSERT]
            statements.insert(position, failing)
            with pytest.raises(error) as caught:
                run(connection, mode, *statements)
            assert f"statement {position} " in caught.value.__notes__[0]
            assert count(connection) == 0, statements
    query = "SELECT count(*) FROM item"
    before, first, _, after = run(connection, mode, query, INSERT, INSERT, query)
    assert (before.fetchone(), first.rowcount, after.fetchone()) == ((0,), 1, (2,))
    assert count(connection) == 2


def test_transaction_stays_open_if_commit_violates_constraint(connection: Connection) -> None:
    connection.autocommit = False
    with connection.pipeline():
        child = connection.execute("INSERT INTO item VALUES (1, 'child', 2)")
        with pytest.raises(raftsql.IntegrityError):
            connection.commit()
        assert child.rowcount == 1
        connection.execute("INSERT INTO item VALUES (2, 'parent', NULL)")
        connection.commit()
    assert count(connection) == 2
