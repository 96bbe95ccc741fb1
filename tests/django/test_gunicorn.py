"""Kills the leader at each stage of a request, while other users keep ordering."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

pytest.importorskip("django")
pytest.importorskip("gunicorn")

import raftsql
from tests.support.nodes import STABLE_LEADER, Nodes
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SCHEMA = """
    CREATE TABLE django_session(session_key TEXT PRIMARY KEY, session_data, expire_date DATETIME);
    CREATE TABLE orders(name TEXT);
    CREATE TABLE stock AS SELECT 0 AS sold;
"""


@pytest.fixture(scope="module")
def site() -> Iterator[tuple[Nodes, str]]:
    """Yield three nodes, and the address of a site that four workers serve."""
    with Nodes(3, *STABLE_LEADER) as nodes, socket.create_server(("127.0.0.1", 0)) as listener:
        with closing(raftsql.connect(nodes.url)) as connection:
            connection.executescript(SCHEMA)
        command = [sys.executable, "-m", "gunicorn", "--workers=4", "--preload", "--timeout=120"]
        command += [f"--bind=fd://{listener.fileno()}", "shop"]
        with subprocess.Popen(
            command,
            cwd=Path(__file__).parent,
            env=os.environ | {"RAFTSQL_URL": nodes.url},
            pass_fds=[listener.fileno()],
        ) as server:
            yield nodes, f"http://127.0.0.1:{listener.getsockname()[1]}"
            server.terminate()


class User:
    """A browser that checks each response, and remembers its orders."""

    def __init__(self, address: str, name: str) -> None:
        self._url = address
        self._name = name
        self._opener = build_opener(HTTPCookieProcessor())
        self.orders: list[str] = []

    def order(self, **query: Any) -> None:
        self.orders.append(f"{self._name}-{len(self.orders)}")
        url = f"{self._url}/{self.orders[-1]}?{urlencode(query, doseq=True)}"
        with self._opener.open(url, b"", timeout=120) as response:
            assert int(response.read()) == len(self.orders)


@pytest.mark.parametrize("point", ["view", "before commit", "during commit", "session save"])
def test_no_request_fails_or_is_doubled(
    site: tuple[Nodes, str], tmp_path: Path, point: str
) -> None:
    nodes, address = site
    leader = nodes.wait_for_leader(voters=3)
    once = tmp_path / "once"
    done = Event()
    pids = {number: process.pid for number, process in nodes.processes.items()}
    once.touch()
    killer, *others = users = [User(address, str(number)) for number in range(4)]

    def keep_ordering(user: User) -> None:
        user.order()
        while not done.wait(0.05):
            user.order()

    with closing(raftsql.connect(nodes.url)) as connection:
        connection.executescript("DELETE FROM orders; UPDATE stock SET sold = 0")
        nodes.node(leader).expect_exit(-signal.SIGKILL)
        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(keep_ordering, user) for user in others]
            try:
                killer.order()
                killer.order(
                    point=point, once=once, leader=pids.pop(leader), followers=[*pids.values()]
                )
                killer.order()
            finally:
                done.set()
                nodes.processes[leader].wait(WAIT_TIMEOUT_SECONDS)
                nodes.start(leader)
            for future in futures:
                future.result()
        stored = [name for (name,) in connection.execute("SELECT name FROM orders")]
        assert sorted(stored) == sorted(name for user in users for name in user.orders)
        assert connection.execute("SELECT sold FROM stock").fetchall() == [(len(stored),)]
    nodes.node(leader).wait_until_ready()
