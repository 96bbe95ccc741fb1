"""The driver, the shell and the admin commands on a cluster with several databases and TLS."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from threading import Event
from typing import Any
from urllib.request import HTTPCookieProcessor, build_opener

import grpc
import pytest

import raftsql
from raftsql_common import routing
from raftsql_driver.conninfo import parse
from raftsql_driver.network import dial, transport
from raftsql_driver.steps import Lost
from raftsql_proto import admin_pb2, admin_pb2_grpc, database_pb2, database_pb2_grpc
from raftsql_shell.admin import AdminClient
from raftsql_shell.channels import load_credentials, open_channel
from raftsql_shell.output import CommandError
from tests.support import nodes
from tests.support.admin_cluster import query_file
from tests.support.archive import archive_flags
from tests.support.local_reads import LOCAL_READS, read_locally
from tests.support.ports import free_port
from tests.support.proxies import CorruptingProxy
from tests.support.secure_cluster import PASSWORDS, Secured
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

WHERE = "SELECT name FROM here"
"""A query that returns the name of the database that it runs in."""


class Databases(Secured):
    """Three nodes with TLS, an archive and the administrator `root`."""

    def __init__(self, directory: Path, *timing: str) -> None:
        flags = (*timing, *LOCAL_READS, *archive_flags(directory))
        super().__init__(directory, 3, *flags)

    def __enter__(self) -> Databases:
        with ExitStack() as on_error:
            on_error.callback(self.stop)
            self.start().change("root", add={"password": PASSWORDS["root"], "role": "ROLE_ADMIN"})
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def url_of(self, database: str, user: str = "root", at: str = "") -> str:
        url = self.url(self.port, user).replace("/?", f"/{database}?")
        return url.replace(self.nodes[0].address, at) if at else url

    def open(self, database: str, **options: Any) -> closing[Any]:
        return closing(raftsql.connect(self.url_of(database), autocommit=True, **options))

    def query(self, database: str, sql: str) -> list[Any]:
        with self.open(database) as connection:
            return connection.execute(sql).fetchall()

    def admin(self, database: str, user: str = "root") -> AdminClient:
        return AdminClient(parse(self.url_of(database, user)))

    def run(self, database: str, *command: object, code: int = 0) -> str:
        """Run a command, check its exit code, and return its output or its error."""
        done = nodes.raftsql(*map(str, command), "--url", self.url_of(database))
        assert done.returncode == code, done.stdout + done.stderr
        return done.stderr if code else done.stdout

    def create(self, name: str) -> None:
        """Create a database, and wait until it is healthy on all nodes."""
        self.run("main", "database", "create", name)
        self.query(name, f"CREATE TABLE here AS SELECT '{name}' AS name")
        admin = self.admin("main")

        def is_healthy() -> bool:
            reports = [d for s in admin.statuses() for d in s.state.get("databases", ())]
            healthy = [d["name"] for d in reports if not d["problem"] and len(d["voters"]) == 3]
            return healthy.count(name) == 3

        wait_until(is_healthy, f"{name} to be healthy")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Databases]:
    with Databases(tmp_path_factory.mktemp("clients"), *nodes.NO_ELECTIONS) as cluster:
        cluster.query("main", "CREATE TABLE here AS SELECT 'main' AS name")
        cluster.create("shop")
        yield cluster


@contextmanager
def repeating(action: Callable[[], object]) -> Iterator[None]:
    """Repeat an action in a thread, from before the block until after it. It must never fail."""
    done = Event()

    def repeat() -> None:
        while not done.wait(0.05):
            action()
        action()

    action()
    with ThreadPoolExecutor() as threads:
        future = threads.submit(repeat)
        try:
            yield
        finally:
            done.set()
        future.result()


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


def test_local_reads_use_the_directory_of_the_database(cluster: Databases) -> None:
    for name in ("shop", "main"):
        with cluster.open(name, replica=cluster.nodes[1].directory, consistency="session") as local:
            local.read_barrier()
            assert read_locally(local, WHERE) == [(name,)]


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
    connect, closed_port = dial.connect, free_port()
    with CorruptingProxy(int(follower.rpartition(":")[2]), offset=0, times=0) as proxy:

        def connect_only_to_proxy(host: str, port: int, seconds: float) -> socket.socket:
            return connect(
                host, port if f"{host}:{port}" == proxy.address else closed_port, seconds
            )

        monkeypatch.setattr(dial, "connect", connect_only_to_proxy)
        url = cluster.url_of("shop", at=proxy.address)
        with closing(raftsql.connect(url, autocommit=True)) as connection:
            connection.execute(f"CREATE TABLE forwarded AS {WHERE}")
            assert connection.execute("SELECT * FROM forwarded").fetchall() == [("shop",)]
        assert AdminClient(parse(url)).call("Status")["database"] == "shop"


def test_commands_act_on_the_database_in_the_url(cluster: Databases, tmp_path: Path) -> None:
    backup = tmp_path / "shop.db"
    shell = nodes.raftsql(cluster.url_of("shop"), "-c", WHERE, "-c", f".backup {backup}")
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


@pytest.mark.nightly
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


@pytest.mark.nightly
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


# Two Django sites.


class Site:
    """A visitor of tests/django/shop.py, which has its own database and user."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._browser = build_opener(HTTPCookieProcessor())
        self.orders = 0

    def order(self) -> None:
        with self._browser.open(self._address, b"", timeout=120) as response:
            assert int(response.read()) == self.orders + 1
        self.orders += 1


@contextmanager
def serving(cluster: Databases, database: str, user: str) -> Iterator[Site]:
    """Create a database and its user, run Django's migrations, and start gunicorn."""
    cluster.create(database)
    account = {"password": PASSWORDS[user], "role": "ROLE_ADMIN"}
    cluster.admin(database).call("Change", user=user, add=account)
    cluster.query(database, "CREATE TABLE orders(name TEXT)")
    cluster.query(database, "CREATE TABLE stock AS SELECT 0 AS sold")
    url = cluster.url_of(database, user, at=",".join(node.address for node in cluster.nodes))
    place = {"cwd": Path(__file__).parents[1] / "django", "env": os.environ | {"RAFTSQL_URL": url}}
    migrate = "import shop, django.core.management as m; m.call_command('migrate')"
    subprocess.run([sys.executable, "-c", migrate], check=True, **place)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--workers=3", "--preload", "--timeout=120"]
        command += [f"--bind=fd://{listener.fileno()}", "shop"]
        with subprocess.Popen(command, pass_fds=[listener.fileno()], **place) as server:
            try:
                yield Site(f"http://127.0.0.1:{listener.getsockname()[1]}/{database}")
            finally:
                server.terminate()


def accepted_logins(cluster: Databases, database: str, user: str, token: str) -> list[bool]:
    """Try a user's password and token with the driver, SQL over gRPC and the admin API."""
    address, seconds = parse(cluster.url_of(database, user)), WAIT_TIMEOUT_SECONDS
    node, accepted = address.nodes[0], []
    for offered in ("", token):
        try:
            transport.open_stream(node, address, seconds, offered).close()
            accepted.append(True)
        except raftsql.AuthenticationFailed:
            accepted.append(False)
    basic = b64encode(f"{user}:{PASSWORDS[user]}".encode()).decode()
    with open_channel(node, load_credentials(address), seconds, database) as channel:
        query = database_pb2_grpc.DatabaseStub(channel).Query, database_pb2.QueryRequest(sql=WHERE)
        backup = admin_pb2_grpc.AdminStub(channel).Backup, admin_pb2.BackupRequest()
        for login in (f"Basic {basic}", f"Bearer {token}"):
            metadata = [(routing.METADATA_KEY, database), ("authorization", login)]
            for method, request in (query, backup):
                try:
                    accepted.append(bool(list(method(request, seconds, metadata))))
                except grpc.RpcError as error:
                    if error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                        raise
                    accepted.append(False)
    return accepted


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_two_django_sites_are_isolated_and_survive_a_leader_failure(tmp_path: Path) -> None:
    pytest.importorskip("django")
    pytest.importorskip("gunicorn")
    with (
        Databases(tmp_path, *nodes.STABLE_LEADER) as cluster,
        serving(cluster, "books", "ann") as books,
        serving(cluster, "games", "eva") as games,
    ):
        for user, own, other in (("ann", "books", "games"), ("eva", "games", "books")):
            token = cluster.admin(own, user).log_in(cluster.nodes[0].address).token
            assert all(accepted_logins(cluster, own, user, token))
            assert not any(accepted_logins(cluster, other, user, token))
            assert not any(accepted_logins(cluster, "main", user, token))
        with repeating(books.order), repeating(games.order):
            wait_until(lambda: min(books.orders, games.orders) > 10, "the first orders")
            cluster.nodes[cluster.admin("books").leader()["leader"] - 1].kill()
            target = max(books.orders, games.orders) + 20
            wait_until(lambda: min(books.orders, games.orders) > target, "more orders")
        for name, site in (("books", books), ("games", games)):
            totals = "SELECT name, count(*), sold FROM orders, stock GROUP BY name"
            assert cluster.query(name, totals) == [(name, site.orders, site.orders)]
