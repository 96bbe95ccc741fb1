"""A dump's values survive every documented way of loading it."""

import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from tests.support import nodes as real_nodes
from tests.support.admin_cluster import AdminCluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

TEXTS = [
    "Dear Ada,\r\nthanks.\r\n", "it's\r'", "C:\\report\\/r\r\n", "\r" * (1 << 20),
    "nul\0inside\r\n", "é\U0001f600\r\u2028\x85\x1a",
    "\n.quit\n", ";\n.read missing\n", "\ngo\n/\n", "\n-- comment\n# comment\n",
    *map("".join, product("\r\n\\r/", repeat=3)),
]  # fmt: skip
OTHERS = [
    None, 2**63 - 1, -(2**63), float("inf"), float("-inf"), sys.float_info.max,
    -sys.float_info.max, sys.float_info.min, 5e-324, b"\r\n\0\xff",
]  # fmt: skip
INVALID_UTF8 = "INSERT INTO t VALUES (CAST(x'ff0d0a27e9' AS TEXT))"
SELECT = "SELECT typeof(v), iif(typeof(v) = 'text', CAST(v AS BLOB), v) FROM t ORDER BY rowid"


def fill(connection: Any) -> None:
    connection.execute("CREATE TABLE t(v)")
    connection.executemany("INSERT INTO t VALUES (?)", [(value,) for value in (*TEXTS, *OTHERS)])
    connection.execute(INVALID_UTF8)


def run(nodes: AdminCluster, *arguments: str | Path) -> None:
    result = nodes.run(*arguments)
    assert result.code == 0, result.err


def sqlite3_shell(nodes: AdminCluster, dump: Path) -> None:
    if not (program := shutil.which("sqlite3")):
        pytest.skip("needs sqlite3")
    with dump.open("rb") as file:
        subprocess.run([program, dump.with_suffix(".db")], stdin=file, check=True)
    run(nodes, "restore", dump.with_suffix(".db"), "--yes", "--foreign")


def file_option(nodes: AdminCluster, dump: Path) -> None:
    run(nodes, "-f", dump)


def standard_input(nodes: AdminCluster, dump: Path) -> None:
    result = real_nodes.raftsql(nodes.url, stdin=dump.read_bytes().decode())
    assert result.returncode == 0, result.stderr


def read_command(nodes: AdminCluster, dump: Path) -> None:
    run(nodes, "-c", f".read '{dump}'")


def executescript(nodes: AdminCluster, dump: Path) -> None:
    with closing(nodes.connect()) as connection:
        connection.executescript(dump.read_text())


@pytest.mark.parametrize(
    "load", [sqlite3_shell, file_option, standard_input, read_command, executescript]
)
@pytest.mark.parametrize("export", ["backup", ".dump"])
def test_dump_preserves_awkward_values(
    nodes: AdminCluster, tmp_path: Path, export: str, load: Callable[[AdminCluster, Path], None]
) -> None:
    dump = tmp_path / "dump.sql"
    with closing(nodes.connect()) as connection:
        fill(connection)
    if export == "backup":
        run(nodes, "backup", dump, "--sql")
    else:
        run(nodes, "-c", f".output '{dump}'", "-c", ".dump")
    nodes.drop_all()
    load(nodes, dump)
    with closing(nodes.connect()) as connection, closing(sqlite3.connect(":memory:")) as expected:
        fill(expected)
        assert connection.execute(SELECT).fetchall() == expected.execute(SELECT).fetchall()


def test_iterdump_keeps_carriage_returns_as_sqlite3_does(nodes: AdminCluster) -> None:
    with closing(nodes.connect()) as connection, closing(sqlite3.connect(":memory:")) as expected:
        for each in connection, expected:
            each.executescript("CREATE TABLE t(v); INSERT INTO t VALUES ('a' || char(13, 10))")
        assert list(connection.iterdump()) == list(expected.iterdump())


def test_digest_error_explains_how_to_load_schema_with_carriage_return(
    nodes: AdminCluster, tmp_path: Path
) -> None:
    dump, create = tmp_path / "dump.sql", "CREATE TABLE t(\r\nv)"
    with closing(nodes.connect()) as connection:
        connection.execute(create)
        run(nodes, "backup", dump, "--sql")
        connection.execute("DROP TABLE t")
        with pytest.raises(connection.DataError, match="line endings"):
            connection.executescript(dump.read_text())
        connection.executescript(dump.read_text(newline=""))
        assert connection.execute("SELECT sql FROM sqlite_schema WHERE name = 't'").fetchall() == [
            (create,)
        ]
