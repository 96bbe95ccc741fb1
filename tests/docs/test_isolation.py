"""Checks the table in docs/reference/compatibility.md that compares transactions with SQLite's.

Each scenario reads a counter, lets another client try to add 10, and then writes 1.
"""

import os
import re
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.api.http import client as http
from tests.shell.test_scripting import run as run_shell
from tests.support.nodes import Cluster
from tests.support.ports import free_port

pytestmark = pytest.mark.e2e

PAGE = Path(__file__).parents[2] / "docs/reference/compatibility.md"
READ, WRITE = "SELECT n FROM counter", "UPDATE counter SET n = 1"


@dataclass
class Target:
    """A database, and the action to take between the read and the write."""

    location: str
    http_address: str
    directory: Path
    interfere: Callable[[], None]

    @property
    def is_sqlite(self) -> bool:
        return not self.http_address

    def connect(self, **options: Any) -> Any:
        module: Any = sqlite3 if self.is_sqlite else raftsql
        return module.connect(self.location, **options)

    def increment(self, execute: Callable[[str], Any]) -> None:
        execute(READ).fetchall()
        self.interfere()
        execute(WRITE)


class Conflict(Exception):
    """The write failed, in a client that doesn't raise the driver's exceptions."""


def driver(target: Target, begin: str = "", **options: Any) -> None:
    with closing(target.connect(**options)) as connection, connection:
        connection.execute(begin)
        target.increment(connection.execute)


def driver_block(target: Target) -> None:
    with closing(target.connect()) as connection, connection.transaction():
        target.increment(connection.execute)


def sqlalchemy(target: Target, *, nested: bool = False, **options: Any) -> None:
    library = pytest.importorskip("sqlalchemy")
    url = f"sqlite:///{target.location}" if target.is_sqlite else target.location
    engine = library.create_engine(url, poolclass=library.pool.NullPool, **options)
    with engine.begin() as connection:
        if nested:
            connection.begin_nested()
        target.increment(connection.exec_driver_sql)


def django(target: Target, *, atomic: bool = True, **options: Any) -> None:
    pytest.importorskip("django")
    from django.db import ConnectionHandler, connections, transaction

    from tests.django.conftest import configured

    configured()
    engine = "django.db.backends.sqlite3" if target.is_sqlite else "raftsql.django"
    settings = {"ENGINE": engine, "NAME": target.location, "OPTIONS": options}
    with ExitStack() as stack:
        database = connections["compared"] = ConnectionHandler({"default": settings})["default"]
        stack.callback(connections.__delitem__, "compared")
        stack.callback(database.close)
        if atomic:
            with transaction.atomic(using="compared"):
                target.increment(database.cursor().execute)
        else:
            database.set_autocommit(False)
            target.increment(database.cursor().execute)
            database.commit()


def shell(target: Target, begin: str) -> None:
    if target.is_sqlite:
        driver(target, begin, isolation_level=None)
        return
    rest = target.directory / "rest.sql"
    os.mkfifo(rest)

    def write_rest() -> None:
        with rest.open("w") as file:  # This waits until the shell has run the read.
            target.interfere()
            file.write(f"{WRITE}; COMMIT;")

    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(write_rest)
        result = run_shell(target.location, "-c", begin, "-c", READ, "-f", str(rest))
        written.result()
    if result.returncode:
        raise Conflict(result.stderr)


def hrana(target: Target, begin: str) -> None:
    if target.is_sqlite:
        driver(target, begin, isolation_level=None)
        return
    client = http.Client(target.http_address)
    baton, _ = client.pipeline(http.execute(begin), http.execute(READ))
    target.interfere()
    rest = http.execute(WRITE), http.execute("COMMIT"), {"type": "close"}
    _, (written, *_) = client.pipeline(*rest, baton=baton)
    if "code" in written:
        raise Conflict(written["message"])


SCENARIOS: dict[tuple[str, str], Callable[[Target], None]] = {
    ("Driver", "The default, including `with connection:`"): driver,
    ("Driver", '`isolation_level="IMMEDIATE"`'): partial(driver, isolation_level="IMMEDIATE"),
    ("Driver", "`isolation_level=None`"): partial(driver, isolation_level=None),
    ("Driver", "`autocommit=True`"): partial(driver, autocommit=True),
    ("Driver", "`autocommit=False`"): partial(driver, autocommit=False),
    ("Driver", "`BEGIN`"): partial(driver, begin="BEGIN"),
    ("Driver", "`BEGIN IMMEDIATE`"): partial(driver, begin="BEGIN IMMEDIATE"),
    ("Driver", "`SAVEPOINT`"): partial(driver, begin="SAVEPOINT s"),
    ("Driver", "`with connection.transaction():`"): driver_block,
    ("Driver", '`isolation_level="SERIALIZABLE"`'): partial(driver, isolation_level="SERIALIZABLE"),
    ("Driver", '`isolation_level="SERIALIZABLE IMMEDIATE"`'): partial(
        driver, isolation_level="SERIALIZABLE IMMEDIATE"
    ),
    ("Driver", '`isolation_level="CONCURRENT"`'): partial(driver, isolation_level="CONCURRENT"),
    ("SQLAlchemy", "The default"): sqlalchemy,
    ("SQLAlchemy", '`isolation_level="SERIALIZABLE"`'): partial(
        sqlalchemy, isolation_level="SERIALIZABLE"
    ),
    ("SQLAlchemy", '`isolation_level="SERIALIZABLE IMMEDIATE"`'): partial(
        sqlalchemy, isolation_level="SERIALIZABLE IMMEDIATE"
    ),
    ("SQLAlchemy", '`isolation_level="CONCURRENT"`'): partial(
        sqlalchemy, isolation_level="CONCURRENT"
    ),
    ("SQLAlchemy", '`connect_args={"autocommit": False}`'): partial(
        sqlalchemy, connect_args={"autocommit": False}
    ),
    ("SQLAlchemy", "`begin_nested()`"): partial(sqlalchemy, nested=True),
    ("Django", "`atomic()`"): django,
    ("Django", '`atomic()` with `"transaction_mode": "IMMEDIATE"`'): partial(
        django, transaction_mode="IMMEDIATE"
    ),
    ("Django", '`atomic()` with `"isolation_level": "CONCURRENT"`'): partial(
        django, isolation_level="CONCURRENT"
    ),
    ("Django", '`atomic()` with `"isolation_level": "READ COMMITTED"`'): partial(
        django, isolation_level="READ COMMITTED"
    ),
    ("Django", "`set_autocommit(False)`"): partial(django, atomic=False),
    ("Shell", "`BEGIN`"): partial(shell, begin="BEGIN"),
    ("Shell", "`BEGIN IMMEDIATE`"): partial(shell, begin="BEGIN IMMEDIATE"),
    ("HTTP", "`BEGIN`"): partial(hrana, begin="BEGIN"),
    ("HTTP", "`BEGIN IMMEDIATE`"): partial(hrana, begin="BEGIN IMMEDIATE"),
}

OUTCOMES = "Lost|Fails|Waits"
ROW = re.compile(rf"^\| (\w+) \| (.+) \| (?:({OUTCOMES})|n/a) \| ({OUTCOMES}) \|$", re.MULTILINE)
TABLE = {(client, way): outcomes for client, way, *outcomes in ROW.findall(PAGE.read_text())}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Yield a node's URL and its HTTP address."""
    address = f"127.0.0.1:{free_port()}"
    with Cluster(tmp_path_factory.mktemp("isolation")) as cluster:
        flags = "--http", address, "--http-sql", "--idle-transaction-timeout-ms", "45000"
        yield cluster.bootstrap(*flags).url, address


def is_conflict(error: Exception) -> bool:
    cause = error.__cause__ or error  # SQLAlchemy and Django wrap the driver's errors.
    return (
        isinstance(cause, Conflict)
        or raftsql.SerializationFailure in (type(error), type(cause))
        or getattr(cause, "sqlite_errorname", "") == "SQLITE_BUSY_SNAPSHOT"
    )


def observe(
    row: tuple[str, str], expected: str, directory: Path, location: str, http_address: str = ""
) -> str:
    """Run a row's scenario, and return its outcome."""
    is_blocked = False

    def interfere() -> None:
        nonlocal is_blocked
        # A short timeout can expire on a slow machine, so use one only where it should expire.
        options = {"timeout": 0.2} if expected == "Waits" and http_address else {}
        try:
            other.execute("BEGIN IMMEDIATE", **options)
        except sqlite3.OperationalError:
            is_blocked = True
        else:
            other.execute("UPDATE counter SET n = n + 10")
            other.execute("COMMIT")

    target = Target(location, http_address, directory, interfere)
    options = {"timeout": 0} if target.is_sqlite else {}
    with closing(target.connect(isolation_level=None, check_same_thread=False, **options)) as other:
        other.execute("PRAGMA journal_mode = WAL")
        other.executescript("DROP TABLE IF EXISTS counter; CREATE TABLE counter AS SELECT 0 n")
        try:
            SCENARIOS[row](target)
        except Exception as error:
            if not is_conflict(error):
                raise
            assert other.execute(READ).fetchall() == [(10,)]
            return "Fails"
        assert other.execute(READ).fetchall() == [(1,)]
        return "Waits" if is_blocked else "Lost"


def test_table_lists_every_scenario() -> None:
    assert list(TABLE) == list(SCENARIOS)


def test_raftsql_loses_updates_only_where_sqlite_does() -> None:
    assert all(plain in ("Lost", "") for plain, ours in TABLE.values() if ours == "Lost")


@pytest.mark.parametrize("row", [row for row, (plain, _) in TABLE.items() if plain], ids=": ".join)
def test_sqlite_column(row: tuple[str, str], tmp_path: Path) -> None:
    expected = TABLE[row][0]
    assert observe(row, expected, tmp_path, str(tmp_path / "plain.db")) == expected


@pytest.mark.parametrize("row", TABLE, ids=": ".join)
def test_raftsql_column(row: tuple[str, str], tmp_path: Path, node: tuple[str, str]) -> None:
    expected = TABLE[row][1]
    assert observe(row, expected, tmp_path, *node) == expected
