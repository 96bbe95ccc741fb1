"""A cluster for testing admin commands, and functions that tamper with a node's database file."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import apsw

import raftsql
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql_driver.testing import clean
from tests.support import nodes
from tests.support.waiting import WAIT_TIMEOUT_SECONDS


class CommandResult(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


class AdminCluster(nodes.Nodes):
    """A cluster with methods that run admin commands and connect the driver."""

    def __init__(self, directory: Path, count: int, *flags: str) -> None:
        super().__init__(count, *nodes.STABLE_LEADER, *flags, directory=directory)
        self._initial_count = count

    def add_node(self) -> int:
        """Start another node and return its number. The cluster assigns its node ID."""
        number = len(self.addresses) + 1
        self.start(number)
        return number

    def command(self, number: int) -> list[str]:
        command = super().command(number)
        if number > self._initial_count:
            at = command.index("--node-id")
            del command[at : at + 2]
        return command

    def leader(self) -> int:
        """Wait for a leader and return its number."""
        return self.wait_until(super().leader, "a leader")

    def follower(self) -> int:
        leader = self.leader()
        return next(number for number in sorted(self.processes) if number != leader)

    def wait_until_caught_up(self, number: int) -> None:
        """Wait until a node is in contact with the leader, and has the same applied index."""
        leader = self.leader()

        def is_caught_up() -> bool:
            leader_index = self.status(leader).get("applied_index")
            status = self.status(number)
            return bool(status.get("leader")) and status["applied_index"] == leader_index

        self.wait_until(is_caught_up, f"node {number} to catch up")

    def connect(self) -> Any:
        return raftsql.connect(self.url, autocommit=True, timeout=WAIT_TIMEOUT_SECONDS)

    def drop_all(self) -> None:
        """Drop all tables and views."""
        with closing(self.connect()) as connection:
            clean(connection)

    def run(self, *arguments: str | Path, url: str = "") -> CommandResult:
        """Run a `raftsql` command against the cluster, or against `url`."""
        result = nodes.raftsql(*map(str, arguments), "--url", url or self.url)
        return CommandResult(result.returncode, result.stdout, result.stderr)

    def verify(self, *arguments: str | Path) -> dict[str, Any]:
        result = self.run("verify", "--json", *arguments)
        assert result.out, result.err
        report: dict[str, Any] = json.loads(result.out)
        return report


def query_file(path: Path, sql: str) -> list[Any]:
    """Run a query on a database file with Python's sqlite3 module."""
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(sql).fetchall()


def modify_offline(data: Path, sql: str) -> None:
    """Run a statement directly on a stopped node's database, keeping page checksums valid."""
    with closing(open_connection(data / "database.db", ConnectionKind.SERVICE)) as connection:
        connection.execute(sql)


def corrupt_table(data: Path, table: str) -> None:
    """Overwrite a table's root page in a stopped node's database file."""
    path = data / "database.db"
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        # Checkpoint first, because a copy of the page in the WAL would hide the corruption.
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        ((page,),) = connection.execute(
            "SELECT rootpage FROM sqlite_schema WHERE name = ?", (table,)
        ).fetchall()
    assert isinstance(page, int)
    content = bytearray(path.read_bytes())
    content[(page - 1) * 4096 : page * 4096] = b"\xaa" * 4096
    path.write_bytes(content)
