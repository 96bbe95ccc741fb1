"""`raftsql statements`, `raftsql status --activity` and canceling, on real nodes."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftsql as client
from raftsql.api.grpc.statements import _is_slow
from raftsql.session.statistics import StatementRow
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import NO_ELECTIONS, raftsql
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
ADMIN_COMMANDS = "statements", "statements --reset", "advise", "status --activity", "unlock 5"


def statements(nodes: AdminCluster, *flags: str) -> dict[str, Any]:
    result = nodes.run("statements", "--json", *flags)
    assert (result.code, result.err) == (0, "")
    assert "secret" not in result.out
    return {statement["sql"]: statement for statement in json.loads(result.out)}


def activity(url: str, state: str) -> dict[str, Any]:
    """Wait for a statement or a transaction in the given state."""

    def find() -> Any:
        activities = AdminClient(parse(url)).call("Activity")["activities"]
        return next((each for each in activities if each["state"] == state), None)

    found: dict[str, Any] = wait_until(find, f"something in state {state}")
    return found


def test_sums_statements_over_nodes_and_marks_scans(nodes: AdminCluster) -> None:
    select = 'SELECT * FROM t WHERE "b" = ?'
    update = "UPDATE t SET a = ? WHERE b = ?"
    with closing(nodes.connect()) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        assert nodes.run("statements", "--reset").code == 0
        connection.execute(f"{ENDLESS} INSERT INTO t SELECT i, i FROM n LIMIT 20000")
        connection.execute("UPDATE t SET a = 0 WHERE b = :b", {"b": "secret"})
        values = ("'secret'", '"secret"', "7")
        for address, value in zip(nodes.addresses, values, strict=True):
            with client.connect(f"raftsql://{address}/", autocommit=True) as reader:
                reader.execute(f'SELECT * FROM t WHERE "b" = {value}')
        found = statements(nodes, "--sort", "calls")
        assert next(iter(found)) == select
        assert not any(sql.startswith("CREATE") for sql in found)
        row = found[select]
        assert (row["calls"], row["rows"], row["slow_path_calls"]) == (3, 1, 3)
        assert row["mean_ms"] <= row["max_ms"] < row["total_ms"]
        assert [sql for sql in found if found[sql]["scans"]] == [select, update]
        assert "scans all of t" in nodes.run("statements").out
        assert "scans all of t" in raftsql(nodes.url, "-c", ".statements mean").stdout
        connection.execute("CREATE INDEX t_b ON t(b)")
        for number in nodes.processes:
            nodes.wait_until_caught_up(number)
        assert not any(statement["scans"] for statement in statements(nodes).values())


def test_points_to_advise_only_for_slow_statement_with_a_plan(nodes: AdminCluster) -> None:
    slow = "SELECT sum(a.i * b.i) FROM t AS a, t AS b"
    with closing(nodes.connect()) as connection:
        connection.execute(f"CREATE TABLE t AS {ENDLESS} SELECT i FROM n LIMIT 4000")
        assert nodes.run("statements", "--reset").code == 0
        connection.execute("CREATE TABLE u AS SELECT a.i FROM t AS a, t AS b WHERE b.i < 100")
        assert "raftsql advise" not in nodes.run("statements").out
        connection.execute(slow)
        assert [sql for sql, each in statements(nodes).items() if each["slow"]] == [slow]
        assert "raftsql advise" in nodes.run("statements").out


@pytest.mark.parametrize(
    ("calls", "seconds", "is_slow"),
    [(1, 0.05, False), (2, 0.1, False), (1, 0.2, True), (50, 0.5, True)],
)
def test_first_call_alone_makes_no_statement_slow(
    calls: int, seconds: float, is_slow: bool
) -> None:
    row = StatementRow("SELECT ?", "", calls=calls, seconds=seconds, slow_path_calls=1)
    assert _is_slow(row) == is_slow


def test_marks_scan_only_if_writer_misses_partial_index(nodes: AdminCluster) -> None:
    def scans(condition: str, *values: Any) -> Any:
        assert nodes.run("statements", "--reset").code == 0
        connection.execute("BEGIN")
        connection.execute(f"SELECT * FROM job WHERE {condition} ORDER BY rank FOR UPDATE", values)
        connection.execute("COMMIT")
        return next(s["scans"] for sql, s in statements(nodes).items() if "job" in sql)

    with closing(nodes.connect()) as connection:
        connection.executescript("""
            CREATE TABLE job(state, worker, rank);
            CREATE INDEX waiting ON job(rank) WHERE state = 'new';
            CREATE INDEX unclaimed ON job(rank) WHERE worker IS NULL""")
        assert scans("state = ?", "new") == scans("worker IS ?", None) == ["job"]
        assert scans("state = 'new'") == []


@pytest.mark.parametrize("verb", ["", "INSERT INTO t"])
def test_cancels_running_statement_only_once(nodes: AdminCluster, verb: str) -> None:
    followers = [a for n, a in enumerate(nodes.addresses, 1) if n != nodes.leader()]
    url, other_url = (f"raftsql://{address}/" for address in followers)
    with client.connect(url, autocommit=True) as connection, ThreadPoolExecutor() as threads:
        connection.execute("CREATE TABLE t(a)")
        sql = f"{ENDLESS} {verb} SELECT i FROM n WHERE i = 'secret'"
        first = threads.submit(connection.execute, sql)
        running = activity(other_url, "running")
        assert running["sql"].endswith("WHERE i = ?")
        assert nodes.run("unlock", running["id"], url=other_url).out.startswith("canceled: ")
        assert isinstance(first.exception(), client.QueryCancelled)

        second = threads.submit(connection.execute, sql)
        number = activity(other_url, "running")["id"]
        again = nodes.run("unlock", running["id"])
        assert (again.code, "already finished" in again.err) == (1, True)
        assert activity(other_url, "running")["id"] == number
        assert nodes.run("unlock", number).code == 0
        assert isinstance(second.exception(), client.QueryCancelled)


def test_long_statement_blocks_writes_without_a_transaction(nodes: AdminCluster) -> None:
    with closing(nodes.connect()) as long, closing(nodes.connect()) as short:
        long.execute("CREATE TABLE t(a)")
        with ThreadPoolExecutor() as threads:
            threads.submit(long.execute, f"{ENDLESS} INSERT INTO t SELECT i FROM n WHERE i < 0")
            number = activity(nodes.url, "running")["id"]
            delete = threads.submit(short.execute, "DELETE FROM t")
            wait_until(lambda: nodes.status(nodes.leader())["blocked_writes"], "blocked writes")
            assert nodes.run("status").out.startswith("degraded: writes are blocked")
            assert nodes.run("unlock", number).code == 0
            delete.result()


def test_rolls_back_transaction_that_holds_no_lock(nodes: AdminCluster) -> None:
    with client.connect(nodes.url) as connection:
        connection.execute("BEGIN")
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()
        number = activity(nodes.url, "open")["id"]
        assert str(number) in nodes.run("status", "--activity").out
        shell = raftsql(nodes.url, "-c", ".activity", "-c", f".unlock {number}")
        assert (shell.returncode, str(number) in shell.stdout) == (0, True)
        with pytest.raises(client.TransactionLost, match="administrator"):
            connection.execute("SELECT count(*) FROM sqlite_schema")
        connection.rollback()


def test_lists_and_closes_partly_fetched_result(nodes: AdminCluster) -> None:
    with closing(nodes.connect()) as connection:
        cursor = connection.execute(f"{ENDLESS} SELECT i AS export, zeroblob(1000) FROM n")
        listed = activity(nodes.url, "open")
        assert listed["kind"] == "result"
        assert "export" in listed["sql"]
        cursor.fetchmany(5_000)
        assert activity(nodes.url, "open")["id"] == listed["id"]
        assert nodes.run("unlock", listed["id"]).code == 0
        with pytest.raises(client.OperationalError, match="no longer open"):
            cursor.fetchmany(100_000)


def test_blames_holder_of_write_lock_everywhere(nodes: AdminCluster) -> None:
    assert nodes.run("database", "create", "shop").code == 0
    url = f"raftsql://{nodes.addresses[0]}/shop"
    admin = AdminClient(parse(url))

    def blocked_seconds() -> float:
        metrics = admin.call("Metrics", admin.address_of(locking["node_id"]))["text"]
        (line,) = [x for x in metrics.splitlines() if x.startswith("raftsql_write_lock_blo")]
        return float(line.split()[-1])

    with (
        client.connect(url, application_name="sleeper", idle_transaction_timeout=120) as holder,
        client.connect(url, autocommit=True) as victim,
        ThreadPoolExecutor() as threads,
    ):
        victim.execute("CREATE TABLE t(a)")
        holder.execute("UPDATE t SET a = 1")
        delete = threads.submit(victim.execute, "DELETE FROM t")
        assert activity(url, "waiting")["sql"] == "DELETE FROM t"
        locking = activity(url, "locking")
        wait_until(lambda: "shop is blocked" in nodes.run("status").out, "blocked writes")
        for status in (nodes.run("status").out, nodes.run("status", url=url).out):
            verdict, problem, *_ = status.splitlines()
            assert verdict.startswith("degraded")
            assert f"transaction {locking['id']} " in problem
            assert "sleeper" in problem
        # The log relies on samples of the lock. The first one that counts the write as blocked
        # may be too close to `slow_statement_ms`, so wait for another.
        first = wait_until(blocked_seconds, "a sample of the blocked write")
        wait_until(lambda: blocked_seconds() > first, "another sample")
        holder.commit()
        delete.result()

    found = {statement["sql"]: statement for statement in admin.call("Statements")["statements"]}
    assert found["DELETE FROM t"]["lock_wait_ms"] >= 1_000
    assert found["UPDATE t SET a = ?"]["lock_idle_ms"] >= 500
    assert blocked_seconds() > 0

    def has_logged(text: str) -> bool:
        lines = (line for number in nodes.processes for line in nodes.log(number).splitlines())
        return any(text in line and "sleeper" in line for line in lines)

    wait_until(lambda: has_logged("held the write lock"), "the holder in the log")
    wait_until(lambda: has_logged("DELETE FROM t"), "the blocked statement in the log")


def test_requires_admin_and_names_missing_node(tmp_path: Path) -> None:
    secured = Secured(tmp_path, 3, *NO_ELECTIONS)
    try:
        secured.start().with_users()
        ann, root = (secured.url(secured.port, user) for user in ("ann", "root"))
        for command in ADMIN_COMMANDS:
            refused = raftsql(*command.split(), "--url", ann)
            assert (refused.returncode, refused.stdout) == (1, "")
            assert "admin" in refused.stderr
        with pytest.raises(CommandError, match="admin"):
            AdminClient(parse(ann)).samples()
        with closing(secured.connect("root")) as connection:
            connection.execute('SELECT "what" FROM secrets')
        stopped = secured.nodes[2]
        stopped.kill()

        partial = raftsql("statements", "--json", "--url", root)
        assert partial.returncode == 0
        scans = {statement["sql"]: statement["scans"] for statement in json.loads(partial.stdout)}
        assert scans['SELECT "what" FROM secrets'] == ["secrets"]
        assert f"node 3 at {stopped.address}" in partial.stderr
        assert "node 2" not in partial.stderr
        advice = raftsql("advise", "--url", root)
        assert (advice.returncode, stopped.address in advice.stderr) == (0, True)
        for command, code in (("status --activity", 0), ("statements --reset", 1), ("unlock 5", 1)):
            result = raftsql(*command.split(), "--url", root)
            assert (result.returncode, stopped.address in result.stderr) == (code, True)
    finally:
        secured.stop()
