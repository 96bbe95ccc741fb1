"""PostgreSQL with one synchronous standby.

The standby stores each write before the primary acknowledges the write.
"""

from __future__ import annotations

import getpass
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path

from benchmarks.peer_load import run_clients
from benchmarks.peers.processes import NotInstalled, ServerProcesses
from benchmarks.results import Measured
from benchmarks.wire import SYNC, Failed, Postgres, executed, message, prepared
from benchmarks.work import FILLED_ROWS, MIXED_READS, NAME, RANGE_FROM, READ_ID, Work
from tests.support.ports import free_ports

STATEMENTS = {
    "insert": "INSERT INTO foo (name) VALUES ($1)",
    "read": "SELECT name FROM foo WHERE id = $1::text::integer",
    "range": "SELECT id, name FROM foo WHERE id > $1::text::integer AND id <= $2::text::integer",
    "big": "SELECT id, name, id * 1.5, id % 7 FROM foo WHERE id <= $1::text::integer",
    "begin": "BEGIN",
    "commit": "COMMIT",
}
SETTINGS = """
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
max_connections = 300
"""
REQUIRE_SYNCHRONOUS = "SELECT 1 / count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"
"""A query that fails unless there is a synchronous standby."""
OWNER = "postgres"
"""The system user that runs the server if the benchmark runs as root. PostgreSQL won't run as
root."""


class Prepared(Postgres):
    """A connection with all statements prepared."""

    __slots__ = ()

    def open(self) -> None:
        """Log in and prepare all statements."""
        super().open()
        self.send(b"".join(prepared(name, sql) for name, sql in STATEMENTS.items()) + SYNC)
        self.wait()


class PostgresClient:
    """A client that uses prepared statements. The addresses are the primary and the standby."""

    by = "postgresql"

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a workload. Reads from the primary are current, and reads from the standby may be
        stale."""
        if work.level not in ("linearizable", "quorum", "stale"):
            return None
        if work.at == "follower" and work.level != "stale":
            return None
        address = self.addresses[1 if work.at == "follower" else 0]
        return run_clients(
            lambda: Prepared(address), self._requests(work), clients=clients, seconds=seconds
        )

    def _requests(self, work: Work) -> Callable[[], Sequence[bytes]]:
        insert = executed("insert", work.name.encode())
        one = executed("read", b"%d" % READ_ID)
        begin, commit = executed("begin"), executed("commit")
        if work.kind == "mixed":
            turns = cycle([insert + SYNC] + [one + SYNC] * MIXED_READS)
            return lambda: (next(turns),)
        # A batch without BEGIN is also one message, which PostgreSQL runs as one transaction.
        batch = insert * work.rows
        requests: tuple[bytes, ...] = {
            "insert": (insert + SYNC,),
            "batch": ((begin + batch + commit if work.inside else batch) + SYNC,),
            "read": (one + SYNC,),
            "range": (
                executed("range", b"%d" % RANGE_FROM, b"%d" % (RANGE_FROM + work.rows)) + SYNC,
            ),
            "big": (executed("big", b"%d" % work.rows) + SYNC,),
        }[work.kind]
        return lambda: requests

    def fill(self) -> None:
        """Create and populate the table `foo`."""
        execute(
            self.addresses[0],
            "CREATE TABLE foo (id serial PRIMARY KEY, name text)",
            f"INSERT INTO foo (name) SELECT '{NAME}' FROM generate_series(1, {FILLED_ROWS})",
        )


def execute(address: str, *statements: str) -> None:
    """Run statements in order."""
    wire = Postgres(address)
    for sql in statements:
        wire.send(message(b"Q", sql.encode() + b"\0"))
        wire.wait()
    wire.socket.close()


class PostgresServers(ServerProcesses):
    """A primary and its standby on loopback."""

    stop_signal = signal.SIGINT  # SIGTERM would wait for the standby to disconnect.

    def __init__(self, programs: Path | None = None) -> None:
        """Use the PostgreSQL binaries in the directory `programs`, or the installed ones by
        default.
        """
        programs = programs or _installed_programs()
        if programs is None or not (programs / "initdb").exists():
            raise NotInstalled("postgresql")
        super().__init__()
        self._programs = programs.resolve()
        self._owner = OWNER if os.geteuid() == 0 else getpass.getuser()

    def begin(self) -> None:
        """Create the primary, clone the standby, and wait until replication is synchronous."""
        if os.geteuid() == 0:
            shutil.chown(self.directory, self._owner)
        ports = free_ports(2)
        primary, standby = self.directory / "primary", self.directory / "standby"
        addresses = [f"127.0.0.1:{port}" for port in ports]
        self._run("initdb", "-D", str(primary), "-A", "trust", "-U", "bench")
        with (primary / "postgresql.conf").open("a") as file:
            file.write(f"{SETTINGS}port = {ports[0]}\n")
        with (primary / "pg_hba.conf").open("a") as file:
            file.write("host replication all 127.0.0.1/32 trust\n")
        self._serve(primary)
        self.until(lambda: _succeeds(addresses[0], "SELECT 1"), "the primary")
        self._run(
            "pg_basebackup", "-h", "127.0.0.1", "-p", str(ports[0]), "-U", "bench",
            "-D", str(standby), "-R", "-c", "fast",
        )  # fmt: skip
        with (standby / "postgresql.conf").open("a") as file:
            file.write(f"port = {ports[1]}\n")
        self._serve(standby)
        self.until(lambda: _succeeds(addresses[1], "SELECT 1"), "the standby")
        execute(
            addresses[0],
            "ALTER SYSTEM SET synchronous_standby_names = '*'",
            "ALTER SYSTEM SET synchronous_commit = 'on'",
            "SELECT pg_reload_conf()",
        )
        self.until(lambda: _succeeds(addresses[0], REQUIRE_SYNCHRONOUS), "synchronous replication")
        self.clients = [PostgresClient(addresses)]

    def _serve(self, directory: Path) -> None:
        self.spawn(str(self._programs / "postgres"), "-D", str(directory), user=self._user())

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), *arguments]
        subprocess.run(
            command, check=True, capture_output=True, timeout=60, user=self._user(), cwd="/"
        )

    def _user(self) -> str | None:
        return self._owner if os.geteuid() == 0 else None


def _installed_programs() -> Path | None:
    if directories := sorted(Path("/usr/lib/postgresql").glob("*/bin")):
        return directories[-1]
    initdb = shutil.which("initdb")
    return None if initdb is None else Path(initdb).resolve().parent


def _succeeds(address: str, sql: str) -> bool:
    try:
        execute(address, sql)
    except (OSError, Failed):
        return False
    return True
