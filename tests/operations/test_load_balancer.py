"""Commands and drivers through one address: a load balancer, or a forwarded port to a follower.

The cluster has TLS, users and two databases. As in Kubernetes, clients can't reach the addresses
that the nodes advertise. Only their peer ports lead to the nodes.
"""

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.support import nodes
from tests.support.admin_cluster import query_file
from tests.support.certificates import Authority
from tests.support.ports import free_ports
from tests.support.proxies import Balancer
from tests.support.secure_cluster import OFFSET

pytestmark = pytest.mark.e2e

PASSWORD = "a-password"


class Entrance(NamedTuple):
    """The only address that a client can reach."""

    address: str
    authority: Path

    def url(self, database: str = "", user: str = "root") -> str:
        options = f"sslrootcert={self.authority}"
        return f"raftsql://{user}:{PASSWORD}@{self.address}/{database}?{options}"

    def run(self, *words: str | Path, database: str = "", user: str = "root") -> str:
        url = self.url(database, user)
        result = nodes.raftsql(*map(str, words), "--url", url, stdin=PASSWORD)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def json(self, *words: str | Path, database: str = "") -> Any:
        return json.loads(self.run(*words, "--json", database=database))

    def query(self, sql: str, database: str = "") -> list[Any]:
        with raftsql.connect(self.url(database), autocommit=True) as connection:
            return connection.execute(sql).fetchall()


@pytest.fixture(scope="module")
def entrances(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Entrance]]:
    directory = tmp_path_factory.mktemp("balanced")
    authority = Authority(directory, "ca")
    certificate, key = authority.sign("node")
    ports, advertised = free_ports(3), free_ports(3)
    with ExitStack() as stack:
        cluster = stack.enter_context(nodes.Cluster(directory))
        for port, public in zip(ports, advertised, strict=True):
            stack.enter_context(Balancer([port + OFFSET], listen=public + OFFSET))
            direct = Entrance(f"127.0.0.1:{port}", authority.certificate)
            cluster.node(
                *nodes.STABLE_LEADER, "--tls-ca", str(authority.certificate),
                "--tls-cert", str(certificate), "--tls-key", str(key),
                "--advertise", f"127.0.0.1:{public}", "--join", f"127.0.0.1:{advertised[0]}",
                address=direct.address, url=direct.url(),
            )  # fmt: skip
        cluster.start()
        follower = next(node for node in cluster.nodes if not node.is_leader())
        balanced = Entrance(stack.enter_context(Balancer(ports)).address, authority.certificate)
        balanced.run("user", "add", "root", "--role", "admin")
        balanced.run("database", "create", "orders")
        yield {"balancer": balanced, "follower": balanced._replace(address=follower.address)}


@pytest.fixture(params=["balancer", "follower"])
def entrance(request: pytest.FixtureRequest, entrances: dict[str, Entrance]) -> Entrance:
    return entrances[request.param]


@pytest.mark.smoke
def test_status_and_members_describe_every_node(entrances: dict[str, Entrance]) -> None:
    for entrance in entrances.values():
        status = entrance.run("status")
        assert status.startswith("healthy: 3 of 3 voters")
        assert "did not respond" not in status
        assert all(member["last_contact_ms"] is not None for member in entrance.json("members"))


def test_reports_cover_every_database(entrance: Entrance) -> None:
    entrance.query("SELECT 'counted' AS marker", "orders")
    statements = entrance.json("statements", database="orders")
    assert any("marker" in statement["sql"] for statement in statements)
    assert entrance.run("status", database="orders").startswith("healthy")
    assert entrance.json("verify")["equal"]
    assert "orders" in entrance.json("compact")["databases"]


def test_backup_and_restore_of_all_databases(entrance: Entrance, tmp_path: Path) -> None:
    entrance.run("database", "create", "dropped")
    entrance.query("CREATE TABLE saved AS SELECT 42", "dropped")
    entrance.run("user", "add", "app", "--role", "read", database="dropped")
    entrance.run("backup", "--all", tmp_path / "all")
    entrance.run("database", "drop", "dropped", "--yes")
    entrance.run("restore", "--all", tmp_path / "all", "--yes")
    with raftsql.connect(entrance.url("dropped", "app")) as connection:
        assert connection.execute("SELECT * FROM saved").fetchall() == [(42,)]
    entrance.run("database", "drop", "dropped", "--yes")


def test_backup_of_one_node_comes_from_that_node(entrance: Entrance, tmp_path: Path) -> None:
    admin = AdminClient(parse(entrance.url()))
    for node in (3, 2, 1):
        assert list(admin.backup(admin.address_of(node)))[-1].node_id == node
    entrance.run("backup", "--all", tmp_path / "all", "--node", "1")
    assert query_file(tmp_path / "all/orders.db", "PRAGMA quick_check") == [("ok",)]


def test_relayed_call_has_permissions_of_caller(entrance: Entrance) -> None:
    entrance.run("user", "add", "reader", "--role", "read")
    assert "reader" in entrance.run("user", "list")
    assert entrance.run("status", user="reader").startswith("healthy: 3 of 3 voters")
    reader = AdminClient(parse(entrance.url(user="reader")))
    with pytest.raises(CommandError, match="permission denied"):
        list(reader.backup(reader.address_of(1)))
    entrance.run("user", "remove", "reader")


def test_node_relays_only_to_members(entrance: Entrance) -> None:
    with pytest.raises(CommandError, match="no member has the address"):
        AdminClient(parse(entrance.url())).call("Status", member="127.0.0.1:9")


def test_shell(entrance: Entrance) -> None:
    commands = ("-c", "SELECT 6 * 7", "-c", ".status", "-c", ".compact 1", "-c", ".compact")
    result = nodes.raftsql(entrance.url(), "--format", "csv", *commands)
    assert result.returncode == 0, result.stderr
    assert "42" in result.stdout.split()
    assert (result.stdout.count("leader"), result.stdout.count("follower")) == (1, 2)


@pytest.mark.parametrize("database", ["main", "orders"])
async def test_both_drivers(entrance: Entrance, database: str) -> None:
    with raftsql.connect(entrance.url(database), autocommit=True) as connection:
        connection.execute("CREATE TABLE driven(name)")
        with connection.transaction():
            connection.execute("INSERT INTO driven VALUES ('blocking')")
    async with await raftsql.connect_async(entrance.url(database), autocommit=True) as other:
        async with other.transaction():
            await other.execute("INSERT INTO driven VALUES ('asyncio')")
        cursor = await other.execute("SELECT name FROM driven")
        assert await cursor.fetchall() == [("blocking",), ("asyncio",)]
        await other.execute("DROP TABLE driven")
