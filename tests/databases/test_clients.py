"""The driver, the shell and the admin commands on a cluster with several databases and TLS."""

import json
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql_common import routing
from raftsql_driver.conninfo import parse
from raftsql_driver.network import dial, transport
from raftsql_driver.steps import Lost
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.databases.tls_cluster import WHERE, Databases, repeating
from tests.support import nodes
from tests.support.admin_cluster import query_file
from tests.support.ports import free_port
from tests.support.proxies import CorruptingProxy
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Databases]:
    with Databases(tmp_path_factory.mktemp("clients"), *nodes.NO_ELECTIONS) as cluster:
        cluster.query("main", "CREATE TABLE here AS SELECT 'main' AS name")
        cluster.create("shop")
        yield cluster


async def test_url_selects_the_database(cluster: Databases) -> None:
    for name in ("shop", "main"):
        assert cluster.query(name, WHERE) == [(name,)]
        async with await raftsql.connect_async(cluster.url_of(name)) as connection:
            assert await (await connection.execute(WHERE)).fetchall() == [(name,)]


async def test_clients_verify_the_certificate(cluster: Databases) -> None:
    url = cluster.url_of("shop").replace(cluster.clients.name, cluster.strangers.name)
    with pytest.raises(raftsql.Unavailable, match="certificate"):
        raftsql.connect(url)
    with pytest.raises(raftsql.Unavailable, match="certificate"):
        await raftsql.connect_async(url)
    with pytest.raises(CommandError, match="certificate"):
        AdminClient(parse(url)).call("Status")


async def test_sqlalchemy_selects_the_database(cluster: Databases) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    from sqlalchemy.ext.asyncio import create_async_engine

    url = cluster.url_of("shop")
    for engine in map(sqlalchemy.create_engine, (url, f"sqlite+{url}")):
        with engine.connect() as connection:
            assert connection.exec_driver_sql(WHERE).scalar() == "shop"
        engine.dispose()
    engine = create_async_engine(url.replace("raftsql:", "raftsql+aio:"))
    async with engine.connect() as connection:
        assert (await connection.exec_driver_sql(WHERE)).scalar() == "shop"
    await engine.dispose()


def test_redirect_selects_the_database(cluster: Databases, tmp_path: Path) -> None:
    path = str(tmp_path / "app.db")
    program = f"import sqlite3; print(*sqlite3.connect({path!r}).execute({WHERE!r}).fetchone())"
    redirect = f"{path}={cluster.url_of('shop')}"
    done = nodes.raftsql("run", "--sqlite", redirect, "--", sys.executable, "-c", program)
    assert done.stdout == "shop\n", done.stderr


def test_watch_and_bookmark_belong_to_one_database(cluster: Databases) -> None:
    with cluster.open("shop") as shop, cluster.open("main") as main:
        for connection in (main, shop):
            connection.execute("CREATE TABLE watched(name)")
        watch = shop.watch("watched")
        for connection in (main, shop):
            connection.execute(f"INSERT INTO watched {WHERE}")
        assert next(filter(None, watch))[0].new["name"] == "shop"
        with pytest.raises(raftsql.ProgrammingError):
            main.bookmark = shop.bookmark


def test_forwarded_port_reaches_the_database(cluster: Databases, monkeypatch) -> None:
    members = cluster.admin("shop").leader()["members"]
    follower = next(member["address"] for member in members if not member["leader"])
    resolve, closed_port = dial.numeric_addresses, free_port()
    with CorruptingProxy(int(follower.rpartition(":")[2]), offset=0, times=0) as proxy:

        def connect_only_to_proxy(host: str, port: int) -> Any:
            is_proxy = f"{host}:{port}" == proxy.address
            return resolve(host, port if is_proxy else closed_port)

        monkeypatch.setattr(dial, "numeric_addresses", connect_only_to_proxy)
        url = cluster.url_of("shop", at=proxy.address)
        with closing(raftsql.connect(url, autocommit=True)) as connection:
            connection.execute(f"CREATE TABLE forwarded AS {WHERE}")
            assert connection.execute("SELECT * FROM forwarded").fetchall() == [("shop",)]
        assert AdminClient(parse(url)).call("Status")["database"] == "shop"


def test_commands_act_on_the_database_in_the_url(cluster: Databases, tmp_path: Path) -> None:
    backup = tmp_path / "shop.db"
    shell = nodes.raftsql(cluster.url_of("shop"), "-c", WHERE, "-c", f".backup '{backup}'")
    assert "shop" in shell.stdout.split(), shell.stderr
    assert query_file(backup, WHERE) == [("shop",)]
    cluster.run("shop", "verify", "--file", backup)
    cluster.run("shop", "repair")
    assert "database shop" in cluster.run("shop", "restore", backup, code=1)
    assert "no such database" in cluster.run("missing", "status", code=1)


def test_catalog_and_membership_commands_go_to_main(cluster: Databases) -> None:
    listed = json.loads(cluster.run("shop", "database", "list", "--json"))
    assert {"main", "shop"} <= {database["name"] for database in listed}
    cluster.run("shop", "promote", 2)
    assert "--yes" in cluster.run("shop", "database", "drop", "shop", code=1)
    cluster.run("shop", "database", "create", "../x", code=2)


def test_status_lists_the_databases(cluster: Databases) -> None:
    def rows() -> list[list[str]]:
        return [line.split()[:2] for line in cluster.run("main", "status").splitlines()]

    wait_until(lambda: ["shop", "healthy"] in rows(), "a healthy database")


def test_restores_a_point_in_time_while_another_database_serves(cluster, tmp_path) -> None:
    key = ("--archive-key-file", cluster.directory / "archive-key")
    admin, written = cluster.admin("shop"), []
    wait_until(lambda: admin.leader()["archive"]["index"], "a base backup")
    cluster.query("main", "CREATE TABLE ticks(at)")
    with repeating(lambda: written.append(cluster.query("main", "INSERT INTO ticks VALUES (1)"))):
        cluster.query("shop", "CREATE TABLE precious AS SELECT 7")
        cluster.query("shop", "DROP TABLE precious")
        nodes.wait_until_archived(admin.leader)
        created, _ = json.loads(cluster.run("shop", "history", "precious", "--json", *key))
        cluster.run("shop", "restore", "--entry", created["entry"], "--yes", *key)
    assert cluster.query("shop", "SELECT * FROM precious, here") == [(7, "shop")]
    assert cluster.query("main", "SELECT count(*) FROM ticks") == [(len(written),)]
    cluster.run("shop", "branch", tmp_path / "branch", "--entry", created["entry"], *key)
    assert query_file(tmp_path / "branch" / "database.db", WHERE) == [("shop",)]


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_write_is_not_retried_after_a_drop(cluster, monkeypatch, is_recreated: bool) -> None:
    name = "recreated" if is_recreated else "dropped"
    old_id = json.loads(cluster.run("main", "database", "clone", "shop", name, "--json"))["id"]
    directories = [node.directory / routing.DIRECTORY / old_id for node in cluster.nodes]
    idle = await raftsql.connect_async(cluster.url_of(name))

    def lose_response(stream: transport.Stream, *arguments: Any) -> Lost:
        monkeypatch.undo()
        stream.request(*arguments)
        cluster.run("main", "database", "drop", name, "--yes")
        wait_until(lambda: not any(map(Path.exists, directories)), "the old processes to exit")
        if is_recreated:
            cluster.create(name)
        return Lost("the test dropped the response", sent=True)

    with raftsql.ConnectionPool(cluster.url_of(name), kwargs={"autocommit": True}) as pool:
        with pool.connection() as old:
            assert old.execute("DELETE FROM here RETURNING name").fetchall() == [("shop",)]
            monkeypatch.setattr(transport.Stream, "request", lose_response)
            with pytest.raises(raftsql.OutcomeUnknown):
                old.execute("INSERT INTO here VALUES ('old')")
            with pytest.raises(raftsql.OperationalError, match=name):
                old.execute(WHERE)
            bookmark = old.bookmark
        if is_recreated:
            with pool.connection() as new:
                assert new.execute("DELETE FROM here RETURNING name").fetchall() == [(name,)]
                with pytest.raises(raftsql.ProgrammingError):
                    new.bookmark = bookmark
            async with await raftsql.connect_async(cluster.url_of(name)) as new:
                await new.execute("INSERT INTO here VALUES ('new')")
    async with idle:
        with pytest.raises(raftsql.OperationalError, match=name):
            await idle.execute(WHERE)
