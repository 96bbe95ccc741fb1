"""SQL over HTTP, the console and the metrics of several databases, on one real node with TLS."""

import json
import os
import signal
import ssl
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection, IncompleteRead
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftsql.api.redaction import redact_status
from raftsql_driver.conninfo import parse
from raftsql_proto import users_pb2
from raftsql_shell.admin import AdminClient
from tests.databases.hosts import call
from tests.support.nodes import Cluster
from tests.support.ports import free_port
from tests.support.secure_cluster import PASSWORDS, Secured
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.e2e

NAMES = ("main", "orders", "stock")
ROOT = f"root:{PASSWORDS['root']}"
CONSOLE = {"x-raftsql-console": "1", "content-type": "application/json"}
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT max(i) FROM n"


class Reply(NamedTuple):
    status: int
    headers: Any
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


def read(connection: HTTPSConnection) -> Reply:
    response = connection.getresponse()
    return Reply(response.status, response.headers, response.read().decode())


def send(
    connection: HTTPSConnection, path: str, body: Any = None, login: str = ROOT, **headers: str
) -> None:
    headers |= {"authorization": f"Bearer {login}"} if login else {}
    connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)


def pipeline(*statements: str) -> dict[str, Any]:
    return {"requests": [{"type": "execute", "stmt": {"sql": sql}} for sql in statements]}


def next_event(stream: HTTPResponse, containing: str = "") -> Any:
    lines = (line.decode() for line in stream if line.startswith(b"data:"))
    return json.loads(next(line for line in lines if containing in line).removeprefix("data:"))


class Site:
    """Each database has a table `t` with its name, and a user `bob` with a different password."""

    def __init__(self, directory: Path) -> None:
        self.port = free_port()
        flags = ("--http", f"127.0.0.1:{self.port}", "--http-sql", "--console")
        self.cluster = Secured(directory, 1, *flags)

    def start(self) -> None:
        root = users_pb2.AddUser(password=PASSWORDS["root"], role="ROLE_ADMIN")
        self.cluster.start().change("root", add=root)
        for name in NAMES:
            if name != "main":
                self.admin("main").call("CreateDatabase", seconds=WAIT_TIMEOUT_SECONDS, name=name)
            bob = users_pb2.AddUser(password=f"the word of {name}", role="ROLE_WRITE")
            self.admin(name).call("Change", seconds=WAIT_TIMEOUT_SECONDS, user="bob", add=bob)
            assert self.query(name, f"CREATE TABLE t AS SELECT '{name}' AS x").status == 200

    def admin(self, name: str) -> AdminClient:
        return AdminClient(parse(self.cluster.nodes[0].url.replace("/?", f"/{name}?")))

    def connect(self) -> closing[HTTPSConnection]:
        tls = ssl.create_default_context(cafile=self.cluster.clients.certificate)
        seconds = WAIT_TIMEOUT_SECONDS
        return closing(HTTPSConnection("127.0.0.1", self.port, timeout=seconds, context=tls))

    def request(self, path: str, body: Any = None, login: str = ROOT, **headers: str) -> Reply:
        with self.connect() as connection:
            send(connection, path, body, login, **headers)
            return read(connection)

    def query(self, name: str, sql: str, login: str = ROOT, **headers: str) -> Reply:
        return self.request(f"/db/{name}/query", {"sql": sql}, login, **headers)

    @contextmanager
    def stream(self, path: str, **headers: str) -> Iterator[HTTPResponse]:
        with self.connect() as connection:
            send(connection, path, **headers)
            with connection.getresponse() as response:
                assert response.status == 200
                yield response

    def log_in(self, name: str) -> list[str]:
        """Log in to a console, and return the cookie and its attributes."""
        body = {"user": "root", "password": PASSWORDS["root"]}
        reply = self.request(f"/db/{name}/console/api/login", body, **CONSOLE)
        return str(reply.headers["set-cookie"]).split("; ")

    def metric(self, name: str) -> dict[str, float]:
        families = text_string_to_metric_families(self.request("/metrics", login="").text)
        (family,) = (family for family in families if family.name == name)
        return {sample.labels["database"]: sample.value for sample in family.samples}

    def pid(self, name: str) -> int:
        return int(self.admin(name).call("Status")["pid"])

    def wait_until_ready(self, name: str) -> None:
        wait_until(lambda: self.request(f"/db/{name}/readyz").status == 200, f"database {name}")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    site = Site(tmp_path_factory.mktemp("site"))
    try:
        site.start()
        yield site
    finally:
        site.cluster.stop()


def test_one_connection_reaches_every_database(site: Site) -> None:
    with site.connect() as connection:
        for prefix, name in [*((f"/db/{name}", name) for name in NAMES[::-1]), ("", "main")]:
            send(connection, f"{prefix}/query", {"sql": "SELECT x FROM t"})
            assert read(connection).json["rows"] == [[name]]
            assert connection.sock is not None


@pytest.mark.parametrize("name", ["missing", "..", "Orders", "0123.id", ""])
def test_unknown_database_is_not_found(site: Site, name: str) -> None:
    reply = site.query(name, "SELECT 1")
    assert (reply.status, reply.json["code"]) == (404, "NO_SUCH_DATABASE")
    assert name in site.request(f"/db/{name}/console/api/me").json["error"]["message"]


def test_links_keep_the_database(site: Site) -> None:
    base = f"https://127.0.0.1:{site.port}/db/orders"
    assert site.request("/db/orders/console").headers["location"] == f"{base}/console/"
    assert site.admin("orders").call("Status")["console"] == f"{base}/console/"
    assert site.request("/db/orders/openapi.json").json["servers"] == [{"url": "/db/orders"}]


def test_relays_large_request_and_response(site: Site) -> None:
    text = "x" * (3 << 20)
    reply = site.request("/db/orders/query", {"sql": "SELECT ?", "params": [text]})
    assert reply.json["rows"] == [[text]]


def test_rejects_wrong_password_before_the_body_and_audits_the_client(site: Site) -> None:
    with site.connect() as connection:
        send(connection, "/db/stock/query", {"sql": ""}, "eve:no", **{"content-length": "999999"})
        port = connection.sock.getsockname()[1]
        reply = read(connection)
    assert (reply.status, reply.headers["connection"]) == (401, "close")
    wait_until(lambda: f"127.0.0.1:{port}" in site.cluster.audit().read_text(), "the audit log")


def test_streams_changes(site: Site) -> None:
    site.query("orders", "CREATE TABLE watched(id INTEGER PRIMARY KEY)")
    with site.stream("/db/orders/watch?table=watched") as stream:
        site.query("orders", "INSERT INTO watched VALUES (1)")
        assert next_event(stream, "watched")


@pytest.mark.parametrize("own", ["main", "orders"])
def test_credentials_work_only_in_their_database(site: Site, own: str) -> None:
    token = site.admin(own).log_in(site.cluster.nodes[0].address).token
    cookie, *attributes = site.log_in(own)
    assert {f"Path=/db/{own}/console", "Secure"} <= set(attributes)
    assert site.query(own, "SELECT 1", login="").status == 401
    for name in NAMES:
        expected = 200 if name == own else 401
        assert site.query(name, "SELECT 1", f"bob:the word of {own}").status == expected
        assert site.query(name, "SELECT 1", token).status == expected
        assert site.request(f"/db/{name}/console/api/schema", cookie=cookie).status == expected


def test_baton_works_only_in_its_database(site: Site) -> None:
    def execute(name: str, sql: str, baton: str | None) -> Reply:
        return site.request(f"/db/{name}/v2/pipeline", pipeline(sql) | {"baton": baton})

    baton = execute("orders", "BEGIN", None).json["baton"]
    assert [execute(name, "COMMIT", baton).status for name in ("main", "stock")] == [404, 404]
    assert execute("orders", "COMMIT", baton).json["results"][0]["type"] == "ok"


def test_each_database_has_its_own_idempotency_keys(site: Site) -> None:
    for name in NAMES:
        site.query(name, "CREATE TABLE once(x)")
        for _ in range(2):
            site.query(name, "INSERT INTO once SELECT x FROM t", **{"idempotency-key": "same"})
        assert site.query(name, "SELECT x FROM once").json["rows"] == [[name]]


def test_console_of_main_shows_the_other_databases(site: Site) -> None:
    for name, expected in ("main", ["orders", "stock"]), ("orders", []):
        with site.stream(f"/db/{name}/console/api/events", cookie=site.log_in(name)[0]) as stream:
            assert [d["name"] for d in next_event(stream, '"databases"')["databases"]] == expected


def test_only_admins_see_the_problems_of_other_databases() -> None:
    status = {"databases": [{"problem": "cannot replay 'confidential'"}, {"problem": None}]}
    broken, healthy = redact_status(status)["databases"]
    assert "confidential" not in broken["problem"]
    assert healthy["problem"] is None


def test_metrics_have_one_family_for_all_databases(site: Site) -> None:
    wait_until(lambda: site.metric("raftsql_up") == dict.fromkeys(NAMES, 1), "all databases")
    assert site.metric("raftsql_statement_duration_seconds").keys() == set(NAMES)


def test_crash_makes_outcome_unknown_only_for_complete_request(site: Site) -> None:
    pid = site.pid("stock")
    with (
        site.connect() as running,
        site.connect() as uploading,
        site.stream("/db/stock/watch?table=t") as stream,
    ):
        send(uploading, "/db/stock/query", {"sql": "DELETE FROM t"}, **{"content-length": "999"})
        send(running, "/db/stock/v2/pipeline", pipeline("CREATE TABLE written(x)", ENDLESS))
        wait_until(lambda: site.query("stock", "SELECT * FROM written").status == 200, "the write")
        site.cluster.nodes[0].expect_database_exit("stock")
        os.kill(pid, signal.SIGKILL)
        assert read(running).json["code"] == "OUTCOME_UNKNOWN"
        assert read(uploading).status == 503
        with pytest.raises(IncompleteRead):
            stream.read()
    assert site.query("orders", "SELECT 1").status == 200
    site.wait_until_ready("stock")


@pytest.mark.slow
def test_frozen_database_affects_no_other(site: Site) -> None:
    pid = site.pid("stock")
    os.kill(pid, signal.SIGSTOP)
    try:
        with site.connect() as waiting:
            send(waiting, "/db/stock/query", {"sql": "DELETE FROM t"})
            assert site.query("orders", "SELECT 1").status == 200
            expected = {"main": 1, "orders": 1, "stock": 0}
            wait_until(lambda: site.metric("raftsql_up") == expected, "the metrics")
            assert site.metric("raftsql_ready") == expected
            assert read(waiting).status == 503
    finally:
        os.kill(pid, signal.SIGCONT)
    site.wait_until_ready("stock")
    assert site.query("stock", "SELECT x FROM t").json["rows"] == [["stock"]]


@pytest.mark.slow
def test_idle_connections_of_one_user_do_not_lock_out_the_others(tmp_path: Path) -> None:
    port = free_port()
    lowered = "quota.NODE_BYTES, quota.OVERDRAFT_BYTES = 8 << 20, 0"
    script = (
        f"from raftsql.cli.main import main; from raftsql.limits import quota; {lowered}; main()"
    )
    with Cluster(tmp_path) as cluster, ExitStack() as held:
        node = cluster.node("--http", f"127.0.0.1:{port}", "--http-sql")
        node.program = (sys.executable, "-c", script)
        root = f"raftsql://root:password@{node.start().wait_until_ready().address}/"
        call(node.url, "Change", user="root", add={"password": "password", "role": "ROLE_ADMIN"})
        call(root, "CreateDatabase", name="orders")
        call(root + "orders", "Change", user="guest", add={"password": "password"})

        def connect(user: str) -> int:
            connection: Any = HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_SECONDS)
            held.callback(connection.close)
            send(connection, "/db/orders/query", {"sql": "SELECT 1"}, f"{user}:password")
            return read(connection).status

        assert {connect("guest") for _ in range(40)} == {200, 429}
        assert connect("root") == 200
