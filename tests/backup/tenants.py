"""A cluster with two databases besides `main`, each with its own users."""

from contextlib import closing
from typing import Any

import pytest

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.databases.hosts import call, query
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import status_of, wait_until_archived
from tests.support.waiting import wait_until

TENANTS = ("billing", "orders")
DATABASES = ("main", *TENANTS)


def url_of(nodes: AdminCluster, user: str = "root", database: str = "main") -> str:
    """Return a URL with the user's password, or without credentials if `user` is empty."""
    login = f"{user}:{user}-password@" if user else ""
    return nodes.url.replace("//", f"//{login}").partition("?")[0].rstrip("/") + f"/{database}"


def add_user(url: str, name: str, role: str) -> None:
    add = {"password": f"{name}-password", "role": f"ROLE_{role.upper()}"}
    call(url, "Change", user=name, add=add)


def populate(nodes: AdminCluster) -> None:
    """Give every database two tables, a writer, and a user who may read only one table."""
    add_user(url_of(nodes, ""), "root", "admin")
    for name in DATABASES:
        url = url_of(nodes, database=name)
        if name != "main":
            call(url, "CreateDatabase", name=name)
        with closing(raftsql.connect(url, autocommit=True)) as connection:
            connection.execute(f"CREATE TABLE t AS SELECT '{name}' AS x")
            connection.execute("CREATE TABLE private(x)")
        add_user(url, f"{name}-app", "write")
        add_user(url, f"{name}-report", "none")
        call(url, "Change", user=f"{name}-report", grant={"role": "ROLE_READ", "table": "t"})


def wait_for_archives(nodes: AdminCluster) -> None:
    for name in DATABASES:
        admin = AdminClient(parse(url_of(nodes, database=name)))
        wait_until_archived(admin.leader)


def users_of(nodes: AdminCluster, database: str) -> list[Any]:
    return [user["user"] for user in call(url_of(nodes, database=database), "List")["users"]]


def assert_closed(nodes: AdminCluster, database: str) -> None:
    with pytest.raises(raftsql.Error, match=r"authentication required|no users yet"):
        query(url_of(nodes, "", database), "SELECT * FROM t")


def assert_restored(nodes: AdminCluster) -> None:
    """Check the rows, the users, the grants and the voters of every database."""
    for name in DATABASES:
        assert query(url_of(nodes, f"{name}-app", name), "SELECT * FROM t") == [(name,)]
        with closing(raftsql.connect(url_of(nodes, f"{name}-report", name))) as report:
            assert report.execute("SELECT * FROM t").fetchall() == [(name,)]
            with pytest.raises(raftsql.Error, match="may not read private"):
                report.execute("SELECT * FROM private")
        assert users_of(nodes, name) == [f"{name}-app", f"{name}-report", "root"]
        assert_closed(nodes, name)

        def has_all_voters(url: str = url_of(nodes, database=name)) -> bool:
            members = status_of(url).get("members", [])
            return sum(member["voter"] for member in members) == len(nodes.addresses)

        wait_until(has_all_voters, f"every node to vote in {name}")
