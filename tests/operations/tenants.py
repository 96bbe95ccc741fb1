"""A cluster as the runbooks assume it, with an archive and two databases that have users."""

import json
from collections.abc import Mapping
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

import raftsql
from tests.databases.hosts import call, query
from tests.operations.page import Operator
from tests.support.archive import archive_flags
from tests.support.nodes import PROGRAM, Cluster, Node
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

USERS: Final = {"main": "root", "orders": "ann", "billing": "bob"}
"""The databases, each with the user that owns its tables."""

ROWS: Final = 100

TOLERANT: Final = ("--heartbeat-interval-ms", "100", "--election-timeout-ms", "5000")
"""Flags that prevent an election while nine processes start on a busy machine."""


class Tenants(Cluster):
    """The machines 10.0.0.1 to 10.0.0.3. Each database has a table `account` with `ROWS` rows."""

    def __init__(self, directory: Path, *flags: str, program: tuple[str, ...] = PROGRAM) -> None:
        """Configure the nodes. They keep only a short log, so new nodes need snapshots."""
        super().__init__(directory)
        self._operators = count()
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        flags = (
            *TOLERANT, *archive_flags(directory), "--log-tail-entries", "1",
            "--join", ",".join(addresses), "--bootstrap-expect", "3", *flags,
        )  # fmt: skip
        for number, address in enumerate(addresses, 1):
            url = f"raftsql://root:password@{address}/"
            node = self.node(*flags, address=address, name=f"disk{number}/data", url=url)
            node.directory.parent.mkdir(exist_ok=True)
            node.log, node.program = directory / f"node{number}.log", program

    def set_up(self) -> None:
        """Start the nodes, and create the databases, their users and their rows."""
        self.start()
        for name, user in USERS.items():
            if name != "main":
                call(self.url_of("main"), "CreateDatabase", name=name)
            role = "ROLE_ADMIN" if name == "main" else "ROLE_WRITE"
            url = self.url if name == "main" else self.url_of(name)
            call(url, "Change", user=user, add={"password": "password", "role": role})
            with self.connect(name, "root") as connection:
                connection.execute("CREATE TABLE account(id INTEGER PRIMARY KEY, name, cents)")
                connection.executemany("INSERT INTO account VALUES (?, ?, 0)", self._rows(name))

    def url_of(self, database: str, user: str = "root") -> str:
        return self.url.replace("//", f"//{user}:password@") + database

    def connect(self, database: str, user: str = "", **options: Any) -> closing[Any]:
        """Connect as the database's own user, unless another is given."""
        options = {"autocommit": True, "timeout": WAIT_TIMEOUT_SECONDS, **options}
        return closing(raftsql.connect(self.url_of(database, user or USERS[database]), **options))

    def operator(
        self,
        machine: Node | None = None,
        substitutions: Mapping[str, str] | None = None,
        database: str = "",
    ) -> Operator:
        """Return a shell on a node's machine, or on the workstation."""

        def systemctl(verb: str) -> None:
            assert machine is not None, "the workstation has no node"
            if verb != "start" and machine.process is not None:
                assert machine.stop() == 0
            if verb != "stop":
                machine.start()

        actual = {f"10.0.0.{n}:4001": node.address for n, node in enumerate(self.nodes, 1)}
        actual["s3://bucket"] = str(self.directory)
        if machine is not None:
            actual["/var/lib/raftsql/data"] = str(machine.directory)
        variables = {
            "RAFTSQL_URL": self.url_of(database),
            "RAFTSQL_ARCHIVE_KEY_FILE": str(self.directory / "archive-key"),
        }
        directory = self.directory / f"operator{next(self._operators)}"
        return Operator(
            directory, dict(substitutions or {}) | actual, systemctl, variables=variables
        )

    def wait_for_voters(self) -> None:
        """Wait until `raftsql members` lists three voters, and has no warning."""
        operator = self.operator()

        def is_complete() -> bool:
            done = operator.run("raftsql members --json")
            members = json.loads(done.stdout or "[]")
            return sum(m["voter"] and not m["missing_databases"] for m in members) == 3

        wait_until(is_complete, "three voters in every database")

    def check(self, databases: tuple[str, ...] = tuple(USERS)) -> None:
        """Assert that each database has its rows and its user, and a voter on every machine."""
        self.wait_for_voters()
        for name in databases:
            with self.connect(name) as connection:
                rows = connection.execute("SELECT id, name FROM account").fetchall()
                assert rows == self._rows(name)
                assert connection.execute("UPDATE account SET cents = 0").rowcount == ROWS
            voters = [m for m in call(self.url_of(name), "Status")["members"] if m["voter"]]
            assert sorted(m["address"] for m in voters) == sorted(n.address for n in self.nodes)
            with pytest.raises(raftsql.AuthenticationFailed):
                query(self.url + name, "SELECT 1")

    @staticmethod
    def _rows(database: str) -> list[tuple[int, str]]:
        return [(number, database) for number in range(ROWS)]
