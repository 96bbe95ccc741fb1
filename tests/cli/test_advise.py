"""`raftsql advise` on real nodes."""

import gzip
import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from shutil import disk_usage
from unittest.mock import AsyncMock, Mock

import pytest

import raftsql
from raftsql.api.grpc.statements import Reporter, merged
from raftsql.cli import advise
from raftsql.session.statistics import StatementTable
from raftsql_driver.conninfo import parse
from raftsql_proto.admin_pb2 import StatementSample
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import PROGRAM
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
INDEX = 'CREATE INDEX "t_b_idx" ON "t" ("b")'


@pytest.fixture(autouse=True)
def scratch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nodes: AdminCluster) -> Iterator[Path]:
    """The commands' temporary directory, which they must leave empty."""
    (directory := tmp_path / "scratch").mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    yield directory
    assert not list(directory.iterdir())


def use(nodes: AdminCluster, url: str) -> None:
    """Create a table, and scan it with values that must stay secret."""
    with raftsql.connect(url, autocommit=True) as connection:
        connection.execute(f"CREATE TABLE t AS {ENDLESS} SELECT i a, i b FROM n LIMIT 50000")
        assert nodes.run("statements", "--reset", url=url).code == 0
        for _ in range(2):
            connection.execute("SELECT a FROM t WHERE b = :b -- secret", {"b": "secret"})
        connection.execute("""DELETE FROM t WHERE b IN ('secret', "secret", 5)""")
        connection.executemany("UPDATE t SET a = ? WHERE b = ?", [("secret", 7)] * 2)
        # sqlglot logs a warning about this statement.
        connection.execute("REPLACE INTO t SELECT a, b FROM t WHERE a < 0 AND 'secret' != ''")
        # This one fails only on the copy, with its parameter in the message.
        connection.execute("SELECT json_extract('{}', ?) FROM t WHERE a = 0", ("secret",))
        connection.execute("INSERT INTO t VALUES (0, 0)")


@pytest.mark.smoke
def test_advises_without_showing_values_or_changing_data(nodes: AdminCluster) -> None:
    use(nodes, nodes.url)
    before = nodes.verify()
    text, as_json = nodes.run("advise"), nodes.run("advise", "--json")
    assert (text.code, text.err, as_json.code) == (0, "", 0)
    (change,) = json.loads(as_json.out)
    assert (change["sql"], len(change["faster"])) == (INDEX, 3)
    assert text.out.startswith(f"{INDEX};")
    assert "json_extract" in text.out
    assert "json_extract" in as_json.err
    logs = [line for number in nodes.processes for line in nodes.log(number).splitlines()]
    others = [line for line in logs if "raftsql.slow" not in line and "cluster secret" not in line]
    assert "secret" not in "".join([text.out, as_json.out, as_json.err, *others])
    after = nodes.verify()
    assert (after["schema"], after["tables"]["t"]) == (before["schema"], before["tables"]["t"])


def test_keeps_one_sample_of_a_statement_that_several_nodes_ran(nodes: AdminCluster) -> None:
    assert nodes.run("statements", "--reset").code == 0
    assert "no queries yet" in nodes.run("advise").out
    for address in nodes.addresses:
        with raftsql.connect(f"raftsql://{address}/", autocommit=True) as connection:
            connection.execute("SELECT ?", (address,))
            with pytest.raises(raftsql.Error):
                connection.execute("CREATE USER ann PASSWORD 'secret'")
    (sample,) = AdminClient(parse(nodes.url)).samples()["samples"]
    assert (sample["sql"], sample["calls"]) == ("SELECT ?", 3)


def test_lists_a_script_and_needs_no_call_of_an_insert(nodes: AdminCluster) -> None:
    with closing(nodes.connect()) as connection:
        connection.execute("CREATE TABLE t(a)")
        assert nodes.run("statements", "--reset").code == 0
        connection.execute("INSERT INTO t VALUES (1)")
        assert "Skipped" not in nodes.run("advise").out
        connection.executescript("INSERT INTO t VALUES (2); UPDATE t SET a = 3")
    assert "UPDATE t" in nodes.run("advise").out.partition("Skipped")[2]


def test_keeps_the_calls_of_all_nodes() -> None:
    parts = [StatementSample(sql="s", calls=1, rows=2, kept=[each]) for each in (b"a", b"b")]
    assert list(merged(parts)) == [StatementSample(sql="s", calls=2, rows=4, kept=[b"a", b"b"])]


@pytest.mark.parametrize("has_local_reads", [False, True])
@pytest.mark.parametrize(("hours", "was_reset"), [(0, False), (0, True), (2, False)])
async def test_notes_calls_that_the_node_cannot_know(
    has_local_reads: bool, hours: int, was_reset: bool
) -> None:
    table = StatementTable()
    if was_reset:
        table.reset()
    table.since_ms -= hours * 3_600_000
    database = Mock(has_local_reads=has_local_reads, read_locally=AsyncMock(return_value=b"\x90"))
    notes = " ".join((await Reporter(database, 0).samples(table)).notes)
    is_young = not hours and not was_reset
    assert ("local reads" in notes, "started" in notes) == (has_local_reads, is_young)


def test_advises_database_in_url(nodes: AdminCluster) -> None:
    assert nodes.run("database", "create", "shop").code == 0
    assert nodes.run("statements", "--reset").code == 0
    use(nodes, url := f"raftsql://{nodes.addresses[0]}/shop")
    assert INDEX in nodes.run("advise", url=url).out
    main = nodes.run("advise", "--json")
    assert (json.loads(main.out), "shop" in main.err) == ([], True)
    assert nodes.run("database", "drop", "shop", "--yes").code == 0


def test_uses_backup_without_changing_it(nodes: AdminCluster, tmp_path: Path) -> None:
    use(nodes, nodes.url)
    plain, packed, other = (tmp_path / name for name in ("b.db", "b.db.gz", "other"))
    assert nodes.run("backup", plain).code == 0
    packed.write_bytes(gzip.compress(content := plain.read_bytes(), 1))
    with closing(nodes.connect()) as connection:
        connection.execute("DROP TABLE t")
    for file in plain, packed:
        assert INDEX in nodes.run("advise", "--file", file).out
    assert plain.read_bytes() == content
    assert not list(tmp_path.glob("b.db-*"))
    for damaged in content[: len(content) // 2], content[:-32] + bytes(32), b"":
        other.write_bytes(damaged)
        result = nodes.run("advise", "--file", other)
        assert (result.code, result.out, "not a backup" in result.err) == (1, "", True)


def test_explains_lack_of_disk_space(nodes: AdminCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda path: disk_usage(path)._replace(free=4096))
    with pytest.raises(CommandError, match="TMPDIR"):
        advise._private_copy(AdminClient(parse(nodes.url)), None)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_signal_leaves_no_copy(nodes: AdminCluster, number: int) -> None:
    def has_deleted_copy() -> bool:
        descriptors = Path(f"/proc/{process.pid}/fd").iterdir()
        return any(os.path.realpath(each).endswith("copy.db (deleted)") for each in descriptors)

    assert nodes.run("statements", "--reset").code == 0
    with raftsql.connect(nodes.url, autocommit=True, statement_timeout=0.05) as connection:
        for name in "abcdefgh":
            with pytest.raises(raftsql.OperationalError):
                connection.execute(f"{ENDLESS} SELECT count(*) AS {name} FROM n")
    command = [*PROGRAM, "advise", "--url", nodes.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(has_deleted_copy, "an open copy")
            wait_until(lambda: not any(Path(os.environ["TMPDIR"]).iterdir()), "the deletion")
        finally:
            process.send_signal(number)
        out, _ = process.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    if number == signal.SIGTERM:
        assert (process.returncode, "Interrupted" in out) == (130, True)
