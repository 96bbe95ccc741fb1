"""raftsql, with its own driver."""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import raftsql
from benchmarks import results
from benchmarks.systems import base
from benchmarks.systems.base import HOST, Endpoint, Rows, System, Table
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient

PROGRAM = [sys.executable, "-m", "raftsql"]
PASSWORD = "only-for-benchmarks"


def url_of(*ports: int, user: str = "") -> str:
    login = user and f"{user}:{PASSWORD}@"
    return f"raftsql://{login}{','.join(f'{HOST}:{port}' for port in ports)}/"


class Cluster(base.Cluster):
    admin = ""
    """The administrator's name, once the cluster has users."""

    def __init__(
        self, directory: Path, size: int = 3, learners: int = 0, flags: tuple[str, ...] = ()
    ) -> None:
        super().__init__(directory, size + learners)
        self._flags = flags
        self._learners = range(size, size + learners)

    @classmethod
    def describe(cls) -> tuple[str, str]:
        return (
            f"raftsql {raftsql.__version__}",
            "3 voters, with `--local-reads-group` for local reads",
        )

    def command(self, node: int) -> list[str]:
        return [
            *PROGRAM,
            "serve",
            f"--data-dir={self.data(node)}",
            f"--listen={HOST}:{self.ports[node]}",
            *([f"--join={HOST}:{self.ports[0]}"] if node else []),
            *(["--learner"] if node in self._learners else []),
            *self._flags,
        ]

    def status(self, port: int) -> dict[str, Any]:
        return AdminClient(parse(url_of(port, user=self.admin))).call("Status", seconds=5.0)

    def find_leader(self) -> int | None:
        statuses = {port: self.status(port) for port in self.ports}
        for port, status in statuses.items():
            voters = sum(member["voter"] for member in status["members"])
            if status["role"] == "leader" and voters == len(self.ports) - len(self._learners):
                return port if all(each["ready"] for each in statuses.values()) else None
        return None

    def loop_seconds(self) -> list[float]:
        paths = [Path(f"/proc/{process.pid}/schedstat") for process in self.processes.values()]
        return [int(path.read_text().split()[0]) / 1e9 for path in paths]

    def switch_over(self, leader: int) -> None:
        AdminClient(parse(url_of(self.ports[leader], user=self.admin))).transfer(0, lambda _: None)


class LocalCluster(Cluster):
    """Local reads make every follower apply each write at once, so they get their own cluster."""

    def command(self, node: int) -> list[str]:
        return [*super().command(node), f"--local-reads-group={os.getgid()}"]


class LearnerCluster(Cluster):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory, learners=3)


class LoginCluster(Cluster):
    """A cluster that requires a login. The user `app` has the `write` role."""

    def start(self) -> None:
        super().start()
        leader = self.endpoint().ports[0]
        for user, role in ("root", "ROLE_ADMIN"), ("app", "ROLE_WRITE"):
            admin = AdminClient(parse(url_of(leader, user=self.admin)))
            admin.call("Change", user=user, add={"password": PASSWORD, "role": role})
            self.admin = "root"


class Client(base.Client):
    library = f"raftsql {raftsql.__version__}"

    def __init__(
        self, endpoint: Endpoint, database: str = "", user: str = "", **options: Any
    ) -> None:
        self._url = url_of(*endpoint.ports, user=user) + database
        self._options = options
        self._leader_url = url_of(endpoint.ports[0], user=user) + database
        self.connection = raftsql.connect(self._url, autocommit=True, **options)

    def close(self) -> None:
        self.connection.close()

    def execute(self, sql: str, *values: object) -> Rows:
        return self.connection.execute(sql, values).fetchall()

    def load(self, table: str, rows: Rows) -> None:
        with self.connection.transaction():
            self.connection.executemany(base.insert_statement(table, rows), rows)

    def transaction(self, work: Callable[[], object]) -> None:
        attempts = 0

        def attempt(_: raftsql.Connection) -> None:
            nonlocal attempts
            attempts += 1
            work()

        self.connection.run_transaction(attempt)
        self.retried += attempts > 1

    def roll_back(self) -> None:
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def django_settings(self) -> dict[str, Any]:
        return {"ENGINE": "raftsql.django", "NAME": self._url, "OPTIONS": self._options}

    def sqlalchemy_url(self) -> str:
        return self._leader_url


class SpreadClient(Client):
    """A client whose reads use every node. Only `session` and `stale` reads leave the leader."""

    def __init__(self, endpoint: Endpoint) -> None:
        super().__init__(endpoint, load_balance_hosts="random", consistency="session")
        self.connection.read_barrier()

    def django_settings(self) -> dict[str, Any]:
        return {**super().django_settings(), "OPTIONS": {"load_balance_hosts": "random"}}


class LocalClient(Client):
    """A client that reads a node's database file in its own process."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._replica = str(endpoint.directory)
        super().__init__(endpoint, replica=self._replica, consistency="session")
        self.connection.read_barrier()
        base.wait_for(lambda: self.connection.execute("SELECT 1").is_local, "a local read")

    def read(self, table: Table, key: int) -> object:
        cursor = self.connection.execute(table.select, (key,))
        self.retried += not cursor.is_local
        return cursor.fetchall()[0]

    def django_settings(self) -> dict[str, Any]:
        # At Django's default level, ATOMIC_REQUESTS would send the view's queries to the leader.
        options = {"replica": self._replica, "isolation_level": "READ COMMITTED"}
        return {**super().django_settings(), "OPTIONS": options}


class AsyncClient(base.AsyncClient):
    library = f"{Client.library}, asyncio"

    async def open(self, endpoint: Endpoint) -> None:
        url = url_of(*endpoint.ports)
        self._connection = await raftsql.AsyncConnection.connect(url, autocommit=True)

    async def close(self) -> None:
        await self._connection.close()

    async def execute(self, sql: str, *values: object) -> Rows:
        return await (await self._connection.execute(sql, values)).fetchall()


SYSTEMS = [
    System(results.RAFTSQL, Cluster, Client, AsyncClient),
    System(results.CONCURRENT, Cluster, Client, options={"isolation_level": "CONCURRENT"}),
    System(results.SPREAD, Cluster, SpreadClient),
    System(results.LEARNERS, LearnerCluster, SpreadClient),
    System(results.LOGIN, LoginCluster, Client, options={"user": "app"}),
    System(
        results.LOGIN_CONCURRENT,
        LoginCluster,
        Client,
        options={"user": "app", "isolation_level": "CONCURRENT"},
    ),
    System(results.LOCAL, LocalCluster, LocalClient),
]
