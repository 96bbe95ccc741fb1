"""Checks the driver's type annotations by running `mypy --strict` on sample applications."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.markdown import blocks

pytestmark = pytest.mark.e2e

pytest.importorskip("mypy")

ROOT = Path(__file__).parents[2]
VALID = """
import asyncio
from collections.abc import Iterator
from typing import Any, assert_type

import raftsql


def names(connection: raftsql.Connection) -> Iterator[str]:
    cursor: raftsql.Cursor = connection.execute("SELECT name FROM t WHERE id > ?", (1,))
    for row in cursor:
        yield row[0]


def write(url: str | None = None) -> int:
    with raftsql.connect(url, autocommit=True, timeout=5.0) as connection:
        connection.row_factory = raftsql.dict_row
        with connection.transaction("IMMEDIATE"):
            cursor = connection.executemany("INSERT INTO t VALUES(:a)", [{"a": 1}])
        assert_type(connection.validate("SELECT 1"), raftsql.ValidationResult)
        assert_type(connection.node, str)
        assert_type(connection.node_id, int | None)
        assert_type(connection.transaction_lost, bool)
        assert_type(cursor.lastrowid, int | None)
        connection.bookmark = connection.bookmark
        return cursor.rowcount


def retried() -> None:
    try:
        write()
    except raftsql.IntegrityError as error:
        assert_type(error.sqlite_errorname, str)
        assert_type(error.position, int)
    except (raftsql.OutcomeUnknown, raftsql.SerializationFailure):
        pass


async def tasks() -> None:
    async with raftsql.AsyncConnectionPool(max_size=4) as pool, pool.connection() as connection:
        assert_type(connection, raftsql.AsyncConnection)
        async with connection.transaction():
            cursor = await connection.execute("SELECT 1", consistency="stale")
        async for row in cursor:
            print(row)
        (await connection.validate("SELECT 1")).detail.upper()


def typed_rows() -> None:
    assert_type(raftsql.connect().execute("SELECT 1").fetchone(), Any)
    cursor = raftsql.connect(row_factory=raftsql.dict_row).execute("SELECT 1")
    assert_type(cursor.fetchone(), dict[str, Any] | None)
    assert_type(cursor.fetchall(), list[dict[str, Any]])


async def typed_async_rows() -> None:
    async with raftsql.connect_async(row_factory=raftsql.Row) as connection:
        assert_type(await connection.execute_fetchall("SELECT 1"), list[raftsql.Row])


async def templates(one: raftsql.Connection, other: raftsql.AsyncConnection, table: str) -> None:
    sql = t"DELETE FROM {table:i}"
    one.execute(sql).executemany(sql, [()]).executescript(sql).execute(sql)
    one.executemany(sql, [()]), one.executescript(sql), one.validate(sql)
    await other.execute(sql), await other.executemany(sql, [()]), await other.executescript(sql)
    await other.execute_fetchall(sql), await other.validate(sql)


def pooled() -> None:
    with raftsql.ConnectionPool(min_size=1) as pool, pool.connection() as connection:
        assert_type(connection, raftsql.Connection)


raftsql.register_adapter(complex, str)
raftsql.register_converter("complex", lambda value: complex(value.decode()))
asyncio.run(tasks())
"""
INVALID = """
import raftsql

connection = raftsql.connect()
raftsql.connect(timeot=5)
connection.execute(b"SELECT 1")
connection.execute("SELECT 1", 5)
connection.execute("SELECT 1", consistency="strong")
connection.commit("now")
connection.nonsense()
raftsql.nonsense()
raftsql.AsyncConnection.connect().execute("SELECT 1")
"""


def run_mypy(directory: Path, program: str) -> str:
    """Return mypy's output for a program, using the settings and cache of `make typecheck`."""
    file = directory / "program.py"
    file.write_text(program)
    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", str(file)],
        capture_output=True, text=True, cwd=ROOT, check=False,
    )  # fmt: skip
    assert not result.stderr, result.stderr
    return result.stdout


@pytest.mark.timeout(600)  # Without a cache, mypy takes minutes on a busy machine.
def test_mypy_accepts_valid_program_and_reports_each_invalid_line(tmp_path: Path) -> None:
    guide = [block.text for block in blocks(ROOT / "docs/guides/driver.md")]
    (example,) = [text for text in guide if ' = t"' in text]
    output = run_mypy(tmp_path, f"{VALID}connection = raftsql.connect()\n{example}\n")
    assert output.startswith("Success"), output
    output = run_mypy(tmp_path, INVALID)
    lines = {int(line) for line in re.findall(r"program\.py:(\d+): error", output)}
    assert lines == set(range(5, 13)), output
