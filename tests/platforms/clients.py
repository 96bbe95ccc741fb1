"""Use the driver, the asyncio driver, the shell and the admin commands with a three-node cluster.

Usage: python tests/platforms/clients.py URL

The script needs only `raftsql[shell]`, so that it can run on Windows.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import raftsql

# Counting is not provably quick, so a worker process runs this query.
COUNT = "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n LIMIT 50) SELECT max(i) FROM n"


def command(*arguments: str, code: int = 0) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "raftsql", *arguments], capture_output=True, text=True, timeout=100
    )
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout


def use_driver(url: str) -> None:
    large = os.urandom(6 << 20)  # This value does not fit into the socket's buffer.
    with raftsql.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.execute("INSERT INTO t VALUES(?)", [large])
        assert connection.execute("SELECT a FROM t").fetchall() == [(large,)]
        assert connection.execute(COUNT).fetchall() == [(50,)]
        connection.execute("DELETE FROM t")

    with raftsql.ConnectionPool(url) as pool, ThreadPoolExecutor(4) as threads:

        def insert(number: int) -> None:
            with pool.connection() as connection:
                connection.autocommit = True  # The driver then retries the write after an election.
                connection.execute("INSERT INTO t VALUES(?)", [number])

        list(threads.map(insert, range(20)))


async def use_asyncio_driver(url: str) -> None:
    async with await raftsql.AsyncConnection.connect(url, autocommit=True) as connection:
        await connection.execute("INSERT INTO t VALUES(20)")
        cursor = await connection.execute("SELECT count(*) FROM t")
        assert await cursor.fetchall() == [(21,)]


def use_shell(url: str) -> None:
    with TemporaryDirectory() as directory:
        backup = Path(directory, "backup.db")
        steps = [f".backup '{backup}'", "DELETE FROM t", f".restore '{backup}' --yes", ".verify"]
        command(url, *(word for step in steps for word in ("-c", step)))
    assert command(url, "-c", "SELECT count(*) AS n FROM t") == "n\n21\n"


def use_admin_commands(url: str) -> None:
    assert len(json.loads(command("status", "--json", "--url", url))["members"]) == 3
    command("transfer", "--url", url)


def connect_to_closed_port() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        try:
            raftsql.connect(f"raftsql://127.0.0.1:{closed.getsockname()[1]}/?connect_timeout=0.2")
        except raftsql.OperationalError:
            return
    raise AssertionError("connecting to a closed port succeeded")


if __name__ == "__main__":
    use_driver(sys.argv[1])
    asyncio.run(use_asyncio_driver(sys.argv[1]))
    use_shell(sys.argv[1])
    use_admin_commands(sys.argv[1])
    connect_to_closed_port()
