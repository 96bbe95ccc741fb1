"""Runs `application` under real servers that fork, through a crash of the leader."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.support.nodes import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PACKAGE = "tests.driver.hosts"
WEB_SERVERS = {
    "uwsgi": "--master --processes 4 --threads 2 --need-app --http-socket fd://{} --module",
    "gunicorn": "--preload --workers 4 --threads 2 --bind fd://{}",
}


@pytest.fixture
def database(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[raftsql.Connection]:
    cluster.start_nodes(3)
    monkeypatch.setenv("RAFTSQL_URL", cluster.url)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    monkeypatch.setenv("UWSGI_VIRTUALENV", sys.prefix)
    with closing(raftsql.connect(autocommit=True)) as connection:
        connection.execute("CREATE TABLE request(id INTEGER PRIMARY KEY, token, pid)")
        yield connection


@contextmanager
def running(name: str, arguments: str, **options: Any) -> Iterator[None]:
    program = Path(sys.executable).with_name(name)
    if not program.exists():
        pytest.skip(f"{name} is not installed")
    with subprocess.Popen([program, *arguments.split()], process_group=0, **options) as server:
        try:
            yield
        finally:
            os.killpg(server.pid, signal.SIGKILL)


def check_through_crash(
    cluster: Cluster, database: raftsql.Connection, submit: Callable[[range], list[int]]
) -> None:
    def column(sql: str) -> list[int]:
        return [value for (value,) in database.execute(sql)]

    leader = cluster.leader()
    with ThreadPoolExecutor(1) as background:
        first = background.submit(submit, range(160))
        wait_until(lambda: first.done() or len(column("SELECT id FROM request")) > 30, "requests")
        leader.kill()
    assert first.result() + submit(range(160, 200)) == list(range(200))
    assert column("SELECT token FROM request ORDER BY token") == list(range(200))
    assert len(column("SELECT DISTINCT pid FROM request")) > 1


@pytest.mark.parametrize("name", WEB_SERVERS)
def test_web_server_stores_each_request_once(cluster, database, tmp_path: Path, name: str) -> None:
    def request(token: int) -> int:
        with closing(HTTPConnection(*listener.getsockname(), timeout=60)) as http:
            http.request("POST", f"/?{token}")
            return int(http.getresponse().read())

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as clients:
        arguments = f"{WEB_SERVERS[name].format(listener.fileno())} {PACKAGE}.application"
        with running(name, arguments, cwd=tmp_path, pass_fds=[listener.fileno()]):
            check_through_crash(cluster, database, lambda some: list(clients.map(request, some)))


def test_celery_stores_each_task_once(cluster, database, tmp_path: Path) -> None:
    def submit(tokens: range) -> list[int]:
        command = [sys.executable, "-m", f"{PACKAGE}.tasks", *map(str, tokens)]
        return list(map(int, subprocess.check_output(command, cwd=tmp_path).split()))

    pytest.importorskip("celery")
    submit(range(0))  # Celery's processes would race to create their tables.
    arguments = f"--app {PACKAGE}.tasks worker --pool prefork --concurrency 4"
    with running("celery", arguments, cwd=tmp_path):
        check_through_crash(cluster, database, submit)
