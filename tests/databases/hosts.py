"""Operations on a real cluster that has several databases."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.nodes import Node
from tests.support.waiting import WAIT_TIMEOUT_SECONDS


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
    return sorted(node.directory.glob("databases/*"))
