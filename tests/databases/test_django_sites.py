"""Two Django sites that share a cluster, each with its own database and user.

This test runs nine node processes. It has its own module so that it doesn't compete for CPU time
with the idle cluster of a module-scoped fixture.
"""

import os
import socket
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import HTTPCookieProcessor, build_opener

import grpc
import pytest

import raftsql
from raftsql_common import routing
from raftsql_common.platform import monotonic
from raftsql_driver.conninfo import parse
from raftsql_driver.network import transport
from raftsql_driver.network.protocol import SharedCredentials
from raftsql_driver.network.race import Race
from raftsql_proto import admin_pb2, admin_pb2_grpc, database_pb2, database_pb2_grpc
from raftsql_shell.channels import load_credentials, open_channel
from tests.databases.tls_cluster import WHERE, Databases, repeating
from tests.support import nodes
from tests.support.secure_cluster import PASSWORDS
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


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
            transport.open_stream(
                Race([node], monotonic(), seconds), SharedCredentials(address, offered)
            ).close()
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
