"""Commands and failures that concern more than one database."""

import json
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec import msgpack
from msgspec.structs import replace

import raftsql
from raftsql.databases.catalog import Catalog, decode_catalog
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.net.socket_directory import PREFIX
from raftsql.server.settings import ServeSettings
from raftsql.sql.commands import Metadata, encode
from raftsql_shell.output import CommandError
from tests.databases.hosts import (
    call,
    create_with_row,
    directories,
    healthy,
    kill,
    names,
    query,
    start_with_orders,
)
from tests.support import nodes, usage
from tests.support.nodes import STABLE_LEADER, Cluster, Node, status_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


def run(url: str, *command: str, code: int = 0) -> str:
    done = nodes.raftsql(*command, "--url", url)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@contextmanager
def without_orders(cluster: Cluster, database_id: str) -> Iterator[Node]:
    """Add a voter to `main`, whose copy of `orders` can't start until the block ends."""
    first = cluster.nodes[0]
    node = cluster.node(*STABLE_LEADER, "--join", first.address, "--learner")
    node.start().wait_until_ready()
    healthy(node, "orders")
    kill(node)
    # The child fails for as long as a file takes the place of its directory.
    directory = node.directory / "databases" / database_id
    moved = directory.rename(directory.with_suffix(".moved"))
    node.expect_database_exit("orders", 1)
    directory.touch()
    node.start().wait_until_ready()
    number = len(cluster.nodes)

    def silence_ms() -> int:
        statuses = [status_of(other.url + "orders") for other in cluster.nodes[:-1]]
        members = [member for status in statuses for member in status.get("members", [])]
        contacts = [m["last_contact_ms"] or 0 for m in members if m["node_id"] == number]
        return max(contacts, default=0)

    # Until then, the leader of `orders` counts the dead copy as caught up, and would promote it.
    wait_until(lambda: silence_ms() > ServeSettings().lease_ms, "the leader to miss the copy")
    with pytest.raises(CommandError, match="pending in: orders"):
        call(first.url, "SetMemberRole", node=number)
    yield node
    directory.unlink()
    moved.rename(directory)


def test_node_cannot_leave_while_database_lacks_its_replacement(cluster: Cluster) -> None:
    one, _ = start_with_orders(cluster, size=2)
    with without_orders(cluster, healthy(one, "orders")["id"]) as three:
        problem = "database orders has no working voter on node 3"
        assert problem in run(one.url, "members")
        members = json.loads(run(one.url, "members", "--json"))
        assert [member["missing_databases"] for member in members] == [[], [], ["orders"]]
        assert problem in run(one.url, "verify", "--timeout", "2", code=3)
        assert "failed in orders" in run(three.url, "compact", code=1)
        assert problem in run(one.url, "remove", "2", "--yes", code=1)
        assert problem in run(one.url, "demote", "2", code=1)
        healthy(one, "orders", voters=[1, 2])
        assert problem in run(one.url, "demote", "2", "--force")
        assert "only copy" in run(one.url, "remove", "1", "--yes", "--force", code=1)
    healthy(three, "orders", voters=[1, 3])
    run(one.url, "remove", "1", "--yes")
    kill(one)
    assert query(three.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]


def test_demoted_node_cannot_leave_while_database_needs_its_vote(cluster: Cluster) -> None:
    one, two = start_with_orders(cluster, size=2)
    child = healthy(one, "orders")["pid"]
    os.kill(child, signal.SIGSTOP)
    try:
        assert "pending in: orders" in run(one.url, "demote", "2", "--force", code=1)
        assert "nothing was changed" in run(one.url, "remove", "2", "--yes", code=1)
    finally:
        os.kill(child, signal.SIGCONT)
    assert query(two.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]


def test_commands_cover_every_database_or_name_the_others(cluster: Cluster, tmp_path: Path) -> None:
    url = cluster.bootstrap().url
    backup = str(tmp_path / "main.db")
    create_with_row(url, "orders")
    run(url, "backup", backup)
    for command in ("verify", "compact", "clock", "repair"):
        assert "database orders" in run(url, command)
        assert list(json.loads(run(url, command, "--json"))["databases"]) == ["orders"]
        assert "databases" not in json.loads(run(url + "orders", command, "--json"))
    for words in (["verify", "--file", backup], ["unlock"], ["transfer", "1"]):
        assert "not orders" in run(url, *words)
        assert json.loads(run(url, *words, "--json"))["left_out"] == ["orders"]
    for command in (".verify", ".compact", ".unlock", ".transfer 1"):
        done = nodes.raftsql(url, "-c", command)
        assert "not orders" in done.stdout + done.stderr


def test_recover_keeps_database_whose_creation_it_missed(cluster: Cluster) -> None:
    one, two = start_with_orders(cluster, size=2)
    (directory,) = directories(two)
    healthy(two, "orders")
    for node in (one, two):
        kill(node)
    forget_that_databases_are_ready(two)
    arguments = "--data-dir", str(two.directory), "--members", f"2={two.address}", "--yes"
    assert (
        "NOT recovered, as explained above: orders" in nodes.raftsql("recover", *arguments).stdout
    )
    two.start()
    wait_until(lambda: f"{directory}.abandoned" in two.output(), "the node to log the move")
    assert names(two.url) == ["main"]

    rescue = cluster.node(name=f"node2/databases/{directory.name}.abandoned")
    assert query(rescue.start().wait_until_ready().url, "SELECT * FROM t") == [("orders",)]


def forget_that_databases_are_ready(node: Node) -> None:
    """Undo the end of every creation in a stopped node's catalog."""
    with closing(open_connection(node.directory / "database.db", ConnectionKind.SERVICE)) as main:
        before = system_tables.metadata(main)
        entries = {k: replace(e, is_ready=False) for k, e in decode_catalog(before).entries.items()}
        after = Metadata(before.revision, msgpack.encode(Catalog(entries)))
        system_tables.set_fact(main, system_tables.METADATA, encode(after))


def test_database_can_be_served_without_main(cluster: Cluster) -> None:
    node = cluster.bootstrap()
    create_with_row(node.url, "orders")
    admin = {"password": "password", "role": "ROLE_ADMIN"}
    call(node.url, "Change", user="root", add=admin)
    (directory,) = directories(node)
    kill(node)
    url = f"raftsql://root:password@{node.address}/"
    rescue = cluster.node(name=f"node1/databases/{directory.name}", address=node.address, url=url)
    rescue.start().wait_until_ready()
    assert query(url, "DELETE FROM t RETURNING x") == [("orders",)]


def test_pending_removal_of_admin_is_reported_and_keeps_its_place(cluster: Cluster) -> None:
    node = cluster.bootstrap()
    create_with_row(node.url, "orders")
    root, eve = (f"raftsql://{user}:password@{node.address}/" for user in ("root", "eve"))
    for url, user in ((node.url, "root"), (root, "eve")):
        call(url, "Change", user=user, add={"password": "password", "role": "ROLE_ADMIN"})
    sql = f"INSERT INTO t {ENDLESS} SELECT i FROM n WHERE i < 0"
    with (
        ThreadPoolExecutor() as threads,
        closing(raftsql.connect(eve + "orders", autocommit=True, statement_timeout=120)) as slow,
    ):
        slow.execute(sql.replace("FROM n)", "FROM n LIMIT 1)"))  # Load the SQL parser.
        pid = call(root + "orders", "Status")["pid"]
        idle_seconds = usage.cpu_seconds(pid)
        write = threads.submit(slow.execute, sql)
        wait_until(lambda: usage.cpu_seconds(pid) > idle_seconds + 1, "the write to run")
        with pytest.raises(CommandError, match="pending in: orders"):
            call(root, "Change", user="eve", remove=True)
        status = run(root, "status")
        assert status.startswith("degraded")
        assert "administrators" in status
        slow.interrupt()
        assert write.exception()
    wait_until(lambda: run(root, "status").startswith("healthy"), "the removal")
    with pytest.raises(raftsql.AuthenticationFailed):
        query(eve + "orders", "SELECT 1")


def test_clone_has_the_rowids_but_not_the_deleted_rows(cluster: Cluster) -> None:
    node = cluster.bootstrap()
    with closing(raftsql.connect(node.url, autocommit=True)) as source:
        source.execute("CREATE TABLE t(card, twice AS (card || card))")
        source.execute("CREATE INDEX i ON t(card REGEXP 'a')")
        source.execute("CREATE VIRTUAL TABLE f USING fts5(x)")
        source.execute("INSERT INTO f VALUES ('tea')")
        source.executemany("INSERT INTO t VALUES (?)", [(f"secret-{n}",) for n in range(2000)])
        source.execute("INSERT INTO t VALUES ('kept')")
        source.execute("DELETE FROM t WHERE card != 'kept'")
    call(node.url, "CreateDatabase", name="clone", source="main")
    assert query(node.url + "clone", "SELECT rowid, twice FROM t") == [(2001, "keptkept")]
    assert query(node.url + "clone", "SELECT x FROM f('tea')") == [("tea",)]
    assert call(node.url + "clone", "Verify")["equal"]
    (directory,) = directories(node)
    assert not any(b"secret-" in path.read_bytes() for path in directory.glob("database.db*"))


IMPATIENT = (
    "import sys; from raftsql.cli.main import main; from raftsql.databases import supervisor;"
    " supervisor.HUNG_SECONDS = 5; sys.exit(main())"
)


def test_hung_child_is_restarted_and_leaves_no_temporary_files(cluster: Cluster) -> None:
    node = cluster.node()
    node.program = (sys.executable, "-c", IMPATIENT)
    with TemporaryDirectory() as temporary:

        def start() -> None:
            node.launch(node.command(), os.environ | {"TMPDIR": temporary})
            node.wait_for(lambda status: status["ready"], "readiness")

        def leftovers() -> set[Path]:
            return set(Path(temporary).iterdir())

        start()
        of_host = leftovers()
        assert all(path.name.startswith(PREFIX) for path in of_host)
        create_with_row(node.url, "orders")
        of_child = leftovers() - of_host
        assert of_child
        node.expect_errors("database orders: the process has not responded")
        node.expect_database_exit("orders")
        os.kill(pid := healthy(node, "orders")["pid"], signal.SIGSTOP)
        wait_until(lambda: healthy(node, "orders")["pid"] != pid, "a restart")
        assert query(node.url + "orders", "SELECT * FROM t") == [("orders",)]
        assert not leftovers() & of_child

        kill(node)
        assert leftovers() == of_host
        start()
        call(node.url, "DropDatabase", name="orders")
        wait_until(lambda: len(leftovers()) == len(of_host), "the cleanup")
        assert not leftovers() & of_host
        assert node.stop() == 0
        assert not leftovers()
