"""Operations on a real cluster that has several databases."""

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import raftsql
from raftsql.databases.catalog import ABANDONED_SUFFIX
from raftsql.storage.files import Files
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.nodes import STABLE_LEADER, Cluster, Node
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until


def call(url: str, method: str, **fields: Any) -> dict[str, Any]:
    return AdminClient(parse(url)).call(method, seconds=WAIT_TIMEOUT_SECONDS, **fields)


def query(url: str, sql: str, **options: Any) -> list[Any]:
    with closing(raftsql.connect(url, autocommit=True, **options)) as connection:
        return connection.execute(sql).fetchall()


def create_with_row(url: str, name: str) -> None:
    """Create a database whose table `t` contains the database's name."""
    call(url, "CreateDatabase", name=name)
    query(url + name, f"CREATE TABLE t AS SELECT '{name}' AS x")


def names(url: str) -> list[str]:
    return [database["name"] for database in call(url, "ListDatabases")["databases"]]


def healthy(node: Node, name: str, **expected: Any) -> dict[str, Any]:
    """Wait until a database is healthy on a node and has these fields, and return its summary."""

    def find(status: dict[str, Any]) -> dict[str, Any]:
        wanted = {"name": name, "problem": None, **expected}
        return next((each for each in status["databases"] if each | wanted == each), {})

    return find(node.wait_for(find, f"database {name} with {expected}"))


def directories(node: Node) -> list[Path]:
    """Return a node's directories of databases and copies, except those that it has moved aside."""
    return sorted(p for p in node.directory.glob("databases/*") if p.suffix != ABANDONED_SUFFIX)


def start_with_orders(cluster: Cluster, size: int = 3, *, forked: bool = True) -> list[Node]:
    """Start nodes 1 to `size`. Node 1 leads `main`, and node 2 leads `orders`.

    Unless it is `forked`, node 2 is an ordinary process, which starts its own children.
    """
    first = cluster.node(*STABLE_LEADER)
    for number in map(str, range(2, size + 1)):
        cluster.node(*STABLE_LEADER, "--join", first.address, "--node-id", number)
    if not forked:
        second = cluster.nodes[1]
        second.launch(second.command(), os.environ)
    cluster.start()
    create_with_row(cluster.url, "orders")
    return list(cluster.nodes)


def kill(node: Node) -> None:
    """Kill a node, and wait until its children have exited by themselves."""
    node.kill()
    for directory in directories(node):
        wait_until(lambda path=directory: Files().lock(path / "lock"), "the child's exit").close()
