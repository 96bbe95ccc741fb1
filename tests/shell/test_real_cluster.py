"""End-to-end tests of the shell against real nodes."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.shell.test_scripting import run
from tests.support import endless_query
from tests.support.nodes import Cluster, Node
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    with Cluster(tmp_path) as cluster:
        yield cluster.bootstrap(*endless_query.FLAGS)


@pytest.fixture
def three_nodes(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as cluster:
        cluster.start_nodes(3)
        yield cluster


@pytest.mark.smoke
def test_dump_and_backup_recreate_database(node: Node, tmp_path: Path) -> None:
    script = (
        "CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT, b TEXT, c BLOB);\n"
        "INSERT INTO t(b, c) VALUES ('it''s', x'00ff'), (NULL, NULL), ('a' || char(0), 1.5);\n"
        "INSERT INTO t(b, c) VALUES (CAST(x'ff41' AS TEXT), 0.1), (char(65533), 9e999);\n"
        "CREATE TABLE o(a$b);\n"
        "CREATE VIRTUAL TABLE f USING fts5(x);\n"
        "INSERT INTO f VALUES ('word');\n"
        "CREATE VIRTUAL TABLE words USING fts5vocab(f, 'row');\n"
        "CREATE INDEX i ON t(b);\n"
        "CREATE TRIGGER r AFTER INSERT ON t BEGIN UPDATE t SET c = 1 WHERE a = new.a; END;\n"
    )
    assert run(node.url, stdin_data=script).returncode == 0
    assert "words" not in run(node.url, "-c", ".indexes").stdout
    before = run(node.url, "-c", ".dump").stdout
    assert "CAST(x'ff41' AS TEXT),0.1" in before
    assert run(node.url, "-c", f".backup '{tmp_path}/copy.db'").returncode == 0
    (tmp_path / "dump.sql").write_text(before)
    drops = "DROP TABLE t; DROP TABLE o; DROP TABLE words; DROP TABLE f"
    dropped = run(node.url, "-c", drops, "-f", str(tmp_path / "dump.sql"))
    assert (dropped.returncode, dropped.stderr) == (0, "")
    assert run(node.url, "-c", ".dump").stdout == before
    run(node.url, "-c", "DROP TABLE t")
    restored = run(node.url, "-c", f".restore '{tmp_path}/copy.db' --yes")
    assert restored.returncode == 0
    assert run(node.url, "-c", ".dump").stdout == before


def test_node_survives_clients_that_abandon_backup(node: Node) -> None:
    run(node.url, "-c", "CREATE TABLE t(a)")
    for _ in range(20):
        assert next(AdminClient(parse(node.url)).backup()) is not None
    assert run(node.url, "-c", ".tables").stdout == "table\nt\n"


@pytest.mark.smoke
def test_csv_import_and_export_round_trip(node: Node, tmp_path: Path) -> None:
    content = "id,name\n" + "".join(f"{k},name {k}\n" for k in range(20_000))
    (tmp_path / "t.csv").write_text(content)
    result = run(
        *(node.url, "-c", f".import '{tmp_path}/t.csv' t"),
        *("-c", f".import '{tmp_path}/t.csv' u --atomic", "-c", "SELECT * FROM t ORDER BY id"),
    )
    assert (result.returncode, result.stdout) == (0, content)
    counted = run(node.url, "--no-headers", "-c", "SELECT count(*) FROM u")
    assert counted.stdout == "20000\n"


def test_check_shows_validation_result_from_cluster(node: Node) -> None:
    result = run(node.url, "-c", ".check INSERT INTO t VALUES(random())")
    assert result.stdout.startswith("pinned")
    result = run(node.url, "-c", ".check ATTACH 'x' AS y")
    assert result.stdout.startswith("rejected")
    assert "^^^^^^" in result.stdout


def start_endless_query(terminal: Terminal, node: Node) -> None:
    # Starting the first worker would make the node look busy. The first result shows that the shell
    # has left the prompt, where Ctrl-C would only clear the line.
    endless_query.assert_read_worker_is_free(node.url)
    terminal.type(f"SELECT 6 * 7 AS x; {endless_query.ENDLESS};").see("FROM c;")
    terminal.type("\r").see("│ 42 │")
    busy = node.cpu_seconds() + endless_query.BUSY_CPU_SECONDS
    wait_until(lambda: node.cpu_seconds() > busy, "the query to start")


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc for CPU times")
def test_ctrl_c_stops_endless_query_on_node(node: Node) -> None:
    terminal = Terminal(node.url).prompted()
    try:
        start_endless_query(terminal, node)
        terminal.insist("\x03", "canceled")
        endless_query.assert_read_worker_is_free(node.url)
        terminal.enter("SELECT 'still ' || 'alive' AS x;").see("still alive │")
    finally:
        terminal.close()


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="needs /proc for CPU times")
def test_ctrl_c_rolls_back_transaction(node: Node) -> None:
    terminal = Terminal(node.url).prompted()
    try:
        terminal.enter("CREATE TABLE t(a);").see("done")
        terminal.enter("BEGIN; INSERT INTO t VALUES(1);").see("raftsql*>")
        start_endless_query(terminal.prompted(), node)
        terminal.insist("\x03", "the transaction was rolled back")
        terminal.enter("SELECT count(*) AS left_over FROM t;").see("│         0 │")
        terminal.enter("INSERT INTO t VALUES(2);").see("1 row changed")
    finally:
        terminal.close()


@pytest.mark.slow
def test_prompt_continues_after_connected_leader_is_killed(three_nodes: Cluster) -> None:
    leader = three_nodes.leader()
    others = [node.address for node in three_nodes.nodes if node is not leader]
    terminal = Terminal(f"raftsql://{','.join([leader.address, *others])}/").prompted()
    try:
        terminal.see(f"{leader.address} │ leader │")
        terminal.enter("CREATE TABLE t(a);").see("done").prompted()
        leader.kill()
        terminal.see(f"{leader.address} is not responding; switched to node").see(
            "is now the leader"
        )
        terminal.enter("INSERT INTO t VALUES(1), (2);").see("2 rows changed")
        terminal.enter("SELECT sum(a) AS total FROM t;").see("│     3 │")
        terminal.enter(".status").see("no response from")
    finally:
        terminal.close()


def test_statement_during_election_reaches_new_leader(three_nodes: Cluster) -> None:
    leader = three_nodes.leader()
    terminal = Terminal(three_nodes.url).prompted()
    try:
        terminal.enter("CREATE TABLE t(a);").see("done").prompted()
        terminal.type("INSERT INTO t VALUES(1), (2);")
        leader.kill()
        terminal.type("\r").see("2 rows changed")
        terminal.enter("SELECT count(*) AS counted FROM t;").see("│       2 │")
    finally:
        terminal.close()


def test_verify_reports_identical_nodes(three_nodes: Cluster) -> None:
    result = run(three_nodes.url, "-c", "CREATE TABLE t(a)", "-c", ".verify", "-c", ".members")
    assert result.returncode == 0
    assert "all nodes are equal" in result.stderr
    assert result.stdout.count("leader") == 1


def test_timeout_command_sets_statement_timeout(three_nodes: Cluster) -> None:
    show = ("-c", "PRAGMA statement_timeout", "-c", ".use main", "-c", ".timeout")
    result = run(three_nodes.url, "--no-headers", "-c", ".timeout 600", *show)
    assert result.stdout.split() == ["600000", "600"]


def test_compact_and_metrics_commands(three_nodes: Cluster) -> None:
    run(three_nodes.url, "-c", "CREATE TABLE t(a)", "-c", "INSERT INTO t VALUES(1)")
    for number in ("1", "2", "3"):
        result = run(three_nodes.url, "-c", f".compact {number}")
        assert result.returncode == 0
        assert "compacted" in result.stderr
    result = run(three_nodes.url, "--format", "json", "-c", ".metrics")
    counted = {row["metric"]: row["value"] for row in json.loads(result.stdout)}
    assert counted["raft_members kind=voter"] == 3
    assert counted["raft_commit_index"] >= counted["raft_applied_index"] > 0
    assert counted["journal_sync_duration_seconds"] > 0
