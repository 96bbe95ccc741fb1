"""Setup for pages whose commands assume existing data, several machines, or a failure."""

import json
import os
import re
import shutil
import signal
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

from pyrage.x25519 import Identity

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.docs.markdown import ROOT
from tests.docs.session import Session
from tests.support.admin_cluster import modify_offline
from tests.support.archive import time_between_writes, write_key_file
from tests.support.incidents import DIVERGED_STATEMENT, KEPT_DATA
from tests.support.nodes import launch, wait_until_archived
from tests.support.ports import consecutive_free_ports, free_port
from tests.support.waiting import wait_until

BOOKS = (
    "CREATE TABLE author(id INTEGER PRIMARY KEY, name TEXT, born INTEGER);"
    "CREATE TABLE book(id INTEGER PRIMARY KEY, title TEXT, author INTEGER, price REAL);"
    "INSERT INTO author VALUES(1, 'Ursula K. Le Guin', 1929);"
)

DOCUMENTED_RECIPIENT = "age14qmn23l2ea0wyvwm44z7tn5k43mykg99gxrypyqpt0h0gzwrqqlqft9fj5"


def create_library(session: Session) -> None:
    """Create the tables and script files that the shell guide uses."""
    session.run(f'raftsql -c "{BOOKS}"')
    (session.directory / "schema.sql").write_text("CREATE TABLE shelf(a);")
    (session.directory / "data.sql").write_text("INSERT INTO shelf VALUES(1);")


def create_django_package(session: Session) -> None:
    """Create the packaged application whose settings the Django guide overrides."""
    (session.directory / "shop").mkdir()
    (session.directory / "shop" / "settings.py").write_text(
        'INSTALLED_APPS = ["django.contrib.sessions"]\nMIDDLEWARE = []\n'
    )

    def run_with_both_settings(_: Session, line: str) -> str:
        line = line.replace("django-admin", "python -m django")
        url = "raftsql://127.0.0.1:4001/main?host=127.0.0.1:4002"
        return f"{line} && DATABASE_URL='{url}' {line} --settings url_settings"

    session.hooks["django-admin"] = run_with_both_settings


DJANGO_SITE = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
execute_from_command_line()
""",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models

class Author(models.Model):
    name = models.TextField()

class Book(models.Model):
    title = models.TextField()
    author = models.ForeignKey(Author, models.CASCADE)
""",
    "shop/urls.py": """
from django.urls import path
from views import books

urlpatterns = [path("books/", books)]
""",
}


class DjangoSite:
    """A site with the Django guide's settings, which the page's Python blocks then change."""

    def __init__(self, session: Session) -> None:
        self.session = session
        address, data = f"127.0.0.1:{free_port()}", str(session.directory / "node")
        session.use_cluster([address])
        session.substitutions["/var/lib/raftsql/data"] = data
        session.serve(
            f"raftsql serve --data-dir node --listen {address} --local-reads-group {os.getgid()}"
        )
        database = {"ENGINE": "raftsql.django", "NAME": f"raftsql://{address}/"}
        session.names |= {
            "DATABASES": {"default": database | {"ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}},
            "MIDDLEWARE": ["raftsql.django.RetryMiddleware"],
            "INSTALLED_APPS": ["shop"],
            "ROOT_URLCONF": "shop.urls",
            "ALLOWED_HOSTS": ["localhost"],
            "SECRET_KEY": "only-for-tests",
        }
        (session.directory / "shop").mkdir()
        for name, text in DJANGO_SITE.items():
            (session.directory / name).write_text(text)
        self.save_settings()
        session.finish("python manage.py migrate --run-syncdb")
        session.finish(
            "raftsql -c \"INSERT INTO shop_author(id, name) VALUES (1, 'Ada')\""
            " -c \"INSERT INTO shop_book(title, author_id) VALUES ('Notes', 1)\""
        )
        session.hooks["python manage.py shell"] = self.request_page

    def save_settings(self) -> None:
        settings = (f"{k} = {v!r}\n" for k, v in self.session.names.items() if k.isupper())
        (self.session.directory / "shop/settings.py").write_text("".join(settings))

    def request_page(self, session: Session, line: str) -> None:
        """Wait for a local read, because a busy node's status file can be too old for one."""

        def reads_locally() -> bool:
            session.finish(line)
            return session.output != "local reads: 0\n"

        self.save_settings()
        wait_until(reads_locally, "a local read")


def local_node(session: Session) -> None:
    """Resolve the node's group and directory, because the page's code doesn't run in a shell."""
    session.substitutions["node1"] = str(session.directory / "node1")
    session.substitutions["127.0.0.1:4001"] = f"127.0.0.1:{free_port()}"
    session.hooks["raftsql serve"] = lambda _, line: line.replace("$(id -gn)", str(os.getgid()))


def http_node(session: Session) -> None:
    """Move the node of the HTTP guide to free ports."""
    session.substitutions["127.0.0.1:8001"] = f"127.0.0.1:{free_port()}"
    session.hooks["raftsql serve"] = lambda _, line: f"{line} --listen 127.0.0.1:{free_port()}"


class Machines:
    """The hosts 10.0.0.1 to 10.0.0.3 of the operations pages, simulated by local processes."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.lines: dict[int, str] = {}
        self.directories: dict[int, str] = {}
        self.start_count = 0
        self.survivor_restarted: bool | None = None
        """Whether the surviving node has restarted after a loss of quorum.

        None if the quorum was never lost.
        """
        ports = consecutive_free_ports(6)
        for number in (1, 2, 3):
            address = f"127.0.0.1:{ports[number - 1]}"
            session.substitutions[f"10.0.0.{number}:4001"] = address
            session.substitutions[f"n{number}:4001"] = address
            session.substitutions[f"10.0.0.{number}:4080"] = f"127.0.0.1:{ports[number + 2]}"
        session.substitutions["s3://bucket"] = f"file://{session.directory}/bucket"
        (session.directory / "bucket" / "daily").mkdir(parents=True)
        session.substitutions["/etc/raftsql/node.toml"] = str(session.directory / "node.toml")
        (session.directory / "node.toml").write_text(
            f'archive_to = "{session.directory}/bucket/archive"\narchive_interval_seconds = 1\n'
        )
        session.environment["RAFTSQL_ARCHIVE_KEY_FILE"] = write_key_file(session.directory)
        url = session.to_actual("raftsql://10.0.0.1:4001,10.0.0.2:4001,10.0.0.3:4001/")
        session.environment["RAFTSQL_URL"] = url
        session.hooks |= {
            "raftsql serve --data-dir /var/lib/raftsql/data": self.serve,
            "systemctl restart": self.restart,
            "systemctl reload": self.reload,
            "systemctl start": self.start_service,
            "mv /var/lib/raftsql/data": lambda _, line: self.with_data_dir(3, line),
            "raftsql remove 3": self.remove,
            "raftsql status --json --url 10.0.0.2:4001": self.lose_quorum,
            "systemctl stop": self.stop_survivor,
            "cp -a /var/lib/raftsql/data": lambda _, line: self.with_data_dir(2, line),
            "raftsql recover": lambda _, line: self.with_data_dir(2, line),
            "raftsql restore --at now": self.after_archiving,
        }

    def serve(self, _: Session, line: str) -> None:
        """Run a `raftsql serve` command.

        A bootstrap command runs on all hosts, and a join command runs on one host.
        """
        match = re.search(r"--listen 10\.0\.0\.(\d)", line)
        assert match
        if "--bootstrap-expect" in line:
            for number in (1, 2, 3):
                command = re.sub(r"(--(?:listen|http)) 10\.0\.0\.1", rf"\1 10.0.0.{number}", line)
                self.start(number, f"{command} --node-id {number} --config node.toml")
            self.until_voters(3)
            self.session.run(
                "raftsql -c 'CREATE TABLE account(cents); INSERT INTO account VALUES(1)'"
            )
        elif "--join" in line:
            self.start(int(match[1]), line, empty=True)
            self.until_voters(3)

    def start(self, number: int, line: str, *, empty: bool = False) -> None:
        """Start a host's node, in a new data directory if `empty` is true."""
        self.start_count += 1
        if empty or number not in self.directories:
            self.directories[number] = f"data{number}-{self.start_count}"
        self.lines[number] = self.with_data_dir(number, line)
        self.session.serve_node(self.lines[number])

    def with_data_dir(self, number: int, line: str) -> str:
        """Return `line` with the documented data directory replaced by the directory of host
        `number`.
        """
        return line.replace("/var/lib/raftsql/data", self.directories[number])

    def start_service(self, *_: object) -> None:
        """Simulate `systemctl start`.

        Normally, host 3 joins the cluster with an empty data directory. After a loss of quorum, the
        first call starts the surviving node, and the second call makes the other hosts join.
        """
        if self.survivor_restarted is not None:
            self.start_after_loss()
            return
        line = "raftsql serve --data-dir /var/lib/raftsql/data --listen 10.0.0.3:4001"
        self.start(3, f"{line} --join 10.0.0.1:4001,10.0.0.2:4001", empty=True)
        self.until_voters(3)

    def after_archiving(self, _: Session, line: str) -> str:
        self.wait_until_archived()
        return line

    def wait_until_archived(self) -> None:
        """Wait until the archive contains every committed write."""

        def leader() -> dict[str, Any]:
            statuses = [self.status(number) for number in (1, 2, 3)]
            return next((status for status in statuses if status.get("role") == "leader"), {})

        wait_until_archived(leader)

    def stop_survivor(self, *_: object) -> None:
        self.stop(2)
        self.survivor_restarted = False

    def start_after_loss(self) -> None:
        if not self.survivor_restarted:
            self.survivor_restarted = True
            self.start(2, "raftsql serve --data-dir /var/lib/raftsql/data --listen 10.0.0.2:4001")
            return
        for number in (1, 3):
            line = f"raftsql serve --data-dir /var/lib/raftsql/data --listen 10.0.0.{number}:4001"
            self.start(number, f"{line} --join 10.0.0.2:4001", empty=True)
        self.until_voters(3)

    def stop(self, number: int) -> None:
        self.session.stop(self.lines[number])

    def restart(self, *_: object) -> None:
        """Simulate `systemctl restart` on host 3."""
        self.stop(3)
        self.start(3, self.lines[3])

    def reload(self, *_: object) -> None:
        """Simulate `systemctl reload` on every host."""
        for line in self.lines.values():
            self.session.services[line].send_signal(signal.SIGHUP)

    def remove(self, _: Session, line: str) -> None:
        """Remove host 3's node from the cluster, and stop it."""
        number = self.status(3)["node_id"]
        self.session.finish(line.replace("remove 3", f"remove {number}"))
        self.stop(3)

    def lose_quorum(self, _: Session, line: str) -> str:
        self.wait_until_archived()
        self.stop(1)
        self.stop(3)
        return line

    def status(self, number: int) -> dict[str, Any]:
        return self.session.status(f"10.0.0.{number}:4001")

    def until_voters(self, count: int) -> None:
        def voters() -> bool:
            members = [m for m in self.status(2).get("members", []) if m["voter"]]
            return len(members) == count and all(self.status(n).get("ready") for n in (1, 2, 3))

        wait_until(voters, f"{count} voters")


def running_machines(session: Session) -> Machines:
    """Start the three-host cluster described in docs/operations/deployment.md."""
    nodes = "10.0.0.1:4001,10.0.0.2:4001,10.0.0.3:4001"
    machines = Machines(session)
    machines.serve(
        session,
        "raftsql serve --data-dir /var/lib/raftsql/data --listen 10.0.0.1:4001 "
        f"--join {nodes} --bootstrap-expect 3 --insecure",
    )
    return machines


def replaced_machine(session: Session) -> None:
    """Start a cluster. Host 3 stops when it is removed, so `systemctl stop` does nothing."""
    running_machines(session)
    session.hooks["systemctl stop"] = lambda *_: None


def stuck_followers(session: Session) -> None:
    """Start a cluster, and edit the leader's file so that both followers get stuck."""
    machines = running_machines(session)
    session.run("raftsql transfer 1")
    session.expect_errors(DIVERGED_STATEMENT, KEPT_DATA)
    modify_offline(session.directory / machines.directories[1], "DELETE FROM account")
    session.run("raftsql -c 'UPDATE account SET cents = cents + 1'")

    def is_blocked(number: int) -> bool:
        return "is blocked" in str(session.status(f"10.0.0.{number}:4001")["repair_reason"])

    wait_until(lambda: is_blocked(2) and is_blocked(3), "a blocked repair")
    session.hooks["raftsql repair --url"] = lambda _, line: session.finish(
        line, expect_failure=True
    )


def deleted_accounts(session: Session) -> None:
    """Start a cluster, and delete rows by mistake just before the page runs `raftsql history`."""
    machines = running_machines(session)
    orders = AdminClient(parse(session.environment["RAFTSQL_URL"])).for_database("orders")

    def make_mistake(_: Session, line: str) -> str:
        machines.wait_until_archived()
        session.substitutions["2026-05-01 09:30:00"] = time_between_writes()
        session.run("raftsql -c 'DELETE FROM account'")
        machines.wait_until_archived()
        return line

    def add_database(_: Session, line: str) -> str:
        session.run("raftsql database create orders")
        # A backup is dated by the last write. Without one, its time would be unknown.
        url = urlsplit(session.environment["RAFTSQL_URL"])._replace(path="/orders").geturl()
        session.run(f"raftsql '{url}' -c 'CREATE TABLE item(name)'")
        return line

    def wait_for_archives(_: Session, line: str) -> str:
        machines.wait_until_archived()
        wait_until_archived(orders.leader)
        line = line.replace("5c1f0e7a9b3d2648", orders.main.leader()["cluster"])
        # No cluster was lost here, so the command notes that this is the cluster's own archive.
        return f"{line} 2>/dev/null"

    session.hooks["raftsql backup --all"] = add_database
    session.hooks["raftsql restore --all --at"] = wait_for_archives
    session.hooks["raftsql history"] = make_mistake


def encrypted_archive(session: Session) -> None:
    """Start a cluster that encrypts its archive to the identity that the page creates.

    The `age` commands are not a dependency, so `pyrage` stands in for `age-keygen`.
    """
    identity = Identity.generate()
    (session.directory / "identity.txt").write_text(f"{identity}\n")
    session.substitutions[DOCUMENTED_RECIPIENT] = str(identity.to_public())
    session.environment["RAFTSQL_ARCHIVE_RECIPIENTS"] = str(identity.to_public())
    machines = running_machines(session)
    machines.wait_until_archived()


def deleted_customers(session: Session) -> None:
    """Start a cluster, and delete rows by mistake.

    In the page's commands, entry 48212 stands for the last log entry before the deletion.
    """
    machines = running_machines(session)
    (port,) = consecutive_free_ports(1)
    session.substitutions["127.0.0.1:4011"] = f"127.0.0.1:{port}"
    machines.wait_until_archived()  # The archive needs a base copy from before the mistake.
    url = session.environment["RAFTSQL_URL"]
    with closing(raftsql.connect(url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE customers(id INTEGER PRIMARY KEY, name)")
        connection.execute("INSERT INTO customers(name) VALUES ('Anna'), ('Boris')")
        connection.execute("DELETE FROM customers")
        connection.execute("INSERT INTO customers(name) VALUES ('Clara')")  # She takes Anna's id.
    machines.wait_until_archived()
    session.run("raftsql history customers --json")
    entry = json.loads(session.output)[-2]["entry"] - 1
    session.hooks["raftsql branch"] = lambda _, line: line.replace("48212", str(entry))


def blocking_transaction(session: Session) -> None:
    """Open a transaction that holds the write lock, and map 10.0.0.1 to the leader.

    In the page's commands, the number 6514432721 stands for this transaction.
    """
    connection = raftsql.connect(session.environment["RAFTSQL_URL"])
    connection.execute("CREATE TABLE account(cents)")
    connection.commit()
    connection.execute("UPDATE account SET cents = ?", (0,))
    leader = session.status("127.0.0.1:4001")["leader_address"]
    session.substitutions = {"10.0.0.1:4001": leader}
    number = session.status(leader)["write_lock_holder"]["transaction"]

    def unlock(_: Session, line: str) -> None:
        with closing(connection):
            session.finish(line.replace("6514432721", str(number)))

    session.hooks["raftsql unlock"] = unlock


def slow_page(session: Session) -> None:
    """Create two tables, and run a slow page's queries before the page asks for advice."""
    url = session.environment["RAFTSQL_URL"]
    # The scan must take `SLOW_MS` to earn its notes. A fast core reads 250,000 rows in that time.
    with closing(raftsql.connect(url, autocommit=True)) as connection:
        connection.executescript(
            "CREATE TABLE customer(id INTEGER PRIMARY KEY, name);"
            "CREATE TABLE invoice(id INTEGER PRIMARY KEY, reference, status, created);"
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000)"
            " INSERT INTO invoice(id, reference) SELECT i, 'R' || i FROM n"
        )
        AdminClient(parse(url)).reset_statements()
        for number in range(20):  # The first ten calls get no note about the slow path.
            connection.execute("SELECT * FROM invoice WHERE reference = ?", (f"R{number}",))
            connection.execute("SELECT name FROM customer WHERE id = ?", (number,))


def shared_machines(session: Session) -> None:
    """Map the addresses of the three hosts to the shared test cluster."""
    for number in (1, 2, 3):
        address = session.substitutions.pop(f"127.0.0.1:400{number}")
        session.substitutions[f"10.0.0.{number}:4001"] = address


PASSWORD = "correct-horse-battery"


class SecureMachines:
    """The hosts of docs/operations/security.md, with users and one shared TLS certificate."""

    def __init__(self, session: Session) -> None:
        self.session = session
        session.substitutions["/etc/ca.crt"] = str(session.directory / "ca.crt")
        for number, port in enumerate(consecutive_free_ports(3), start=1):
            session.substitutions[f"10.0.0.{number}:4001"] = f"127.0.0.1:{port}"
        session.hooks |= {
            "raftsql cert create-node": lambda _, line: f"{line} 127.0.0.1 && cp certs/*/* .",
            "raftsql serve": self.serve,
            "raftsql user add": lambda _, line: f"echo {PASSWORD} | {line}",
            "raftsql 'raftsql://root": self.open_shell,
            "export RAFTSQL_URL": self.connect,
        }

    def serve(self, _: Session, line: str) -> None:
        for number in (1, 2, 3):
            command = line.replace("--listen 10.0.0.1", f"--listen 10.0.0.{number}")
            self.session.serve_node(f"{command} --data-dir node{number}")
        url = "raftsql://10.0.0.1:4001/?sslrootcert=/etc/ca.crt"
        wait_until(lambda: self.session.status(url).get("leader"), "a leader")

    def open_shell(self, _: Session, line: str) -> str:
        """Put the password in the URL, because the shell prompts only on a terminal."""
        return line.replace("root@", f"root:{PASSWORD}@") + " -c .tables"

    def connect(self, session: Session, line: str) -> None:
        """Create the user `ann`, and run a query through the documented URL."""
        url = f"raftsql://root:{PASSWORD}@10.0.0.1:4001/?sslrootcert=ca.crt"
        session.run(f"raftsql user add ann --role read --url '{url}'")
        session.finish(f"{line.replace('PASSWORD', PASSWORD)}; raftsql -c 'SELECT 1'")


def create_certificates(session: Session) -> None:
    """Create the CA and the certificate that the page renews."""
    session.run("raftsql cert create-ca && raftsql cert create-node 10.0.0.1")


def copy_proto_file(session: Session) -> None:
    """Copy the service definition into the reader's directory, as the gRPC guide instructs."""
    shutil.copy(ROOT / "proto" / "database.proto", session.directory)


def create_sqlite_file(session: Session) -> None:
    """Create the database file that the sqlite3 migration guide loads."""
    with closing(sqlite3.connect(session.directory / "app.db")) as connection:
        connection.executescript(
            "CREATE TABLE person(id INTEGER PRIMARY KEY, name TEXT);"
            "INSERT INTO person(name) VALUES ('Ada'), ('Grace')"
        )


def create_csv_export(session: Session) -> None:
    """Create the file that the PostgreSQL migration guide exports with psql."""
    rows = "1,1,2026-04-24 09:12:48.081,00ff\n2,0,2026-05-01 23:30:00,\n"
    (session.directory / "person.csv").write_text(f"id,active,joined,photo\n{rows}")


def run_uvicorn_in_background(session: Session) -> None:
    """Make the FastAPI guide's `uvicorn` command start a server on a free port."""
    (port,) = consecutive_free_ports(1)
    session.substitutions["127.0.0.1:8000"] = f"127.0.0.1:{port}"

    def start(_: Session, line: str) -> None:
        command = [sys.executable, "-m", *line.split(), "--port", str(port)]
        log = session.directory / "uvicorn.log"
        session.services[line] = launch(command, log, session.environment, session.directory)
        wait_until(lambda: "Uvicorn running" in log.read_text(), "uvicorn to start")

    session.hooks["uvicorn "] = start


def healthy_machines(session: Session) -> None:
    """Wait for a healthy status, because one second of silence makes the cluster degraded."""

    def run_until_healthy(session: Session, line: str) -> None:
        def is_healthy() -> bool:
            session.finish(line)
            return session.output.startswith("healthy")

        wait_until(is_healthy, "a healthy cluster")

    shared_machines(session)
    session.hooks["raftsql status --url"] = run_until_healthy


STARTS_OWN_NODES = (
    DjangoSite,
    replaced_machine,
    running_machines,
    deleted_accounts,
    deleted_customers,
    encrypted_archive,
    stuck_followers,
)
"""Setup functions that start their own nodes.

Pages with such a setup don't need the shared cluster.
"""

SETUP: dict[str, Callable[[Session], object]] = {
    "docs/guides/django.md": create_django_package,
    "docs/guides/django-speed.md": DjangoSite,
    "docs/guides/fastapi.md": run_uvicorn_in_background,
    "docs/guides/from-postgresql.md": create_csv_export,
    "docs/guides/from-sqlite3.md": create_sqlite_file,
    "docs/guides/http.md": http_node,
    "docs/guides/local-reads.md": local_node,
    "docs/guides/quickstart.md": lambda session: session.expect_errors("was killed by SIGKILL"),
    "docs/guides/shell.md": create_library,
    "docs/operations/certificates.md": create_certificates,
    "docs/operations/monitoring.md": healthy_machines,
    "docs/operations/slow-queries.md": slow_page,
    "docs/operations/runbooks/disk-full.md": shared_machines,
    "docs/operations/runbooks/blocked-writes.md": blocking_transaction,
    "docs/operations/upgrade.md": running_machines,
    "docs/operations/backup.md": deleted_accounts,
    "docs/operations/encryption.md": encrypted_archive,
    "docs/operations/runbooks/deleted-rows.md": deleted_customers,
    "docs/operations/runbooks/replace-node.md": replaced_machine,
    "docs/operations/runbooks/corrupted-node.md": running_machines,
    "docs/operations/runbooks/divergence.md": stuck_followers,
    "docs/operations/runbooks/lost-quorum.md": running_machines,
    "docs/guides/grpc.md": copy_proto_file,
    "docs/operations/security.md": SecureMachines,
}
