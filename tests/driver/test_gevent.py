"""A greenlet that waits for the cluster lets the others run, whenever gevent has patched."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.secure_cluster import Secured

pytest.importorskip("gevent")

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PATCH = """
from gevent import monkey
monkey.patch_all()
"""

START = """
import os, sys
import raftsql
pool = raftsql.ConnectionPool(sys.argv[1], max_size=3)
"""

QUERY = """
with pool.connection() as connection:
    connection.execute("SELECT 1")
"""

FORK = """
if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""

SERVE = """
import gevent

def request():
    with pool.connection() as connection:
        connection.execute("INSERT INTO orders(what) VALUES ('b')")
        gevent.sleep(0.01)  # If a waiting greenlet blocks this one, the transaction times out.

for _ in ("with a new stream", "with an open stream"):
    gevent.joinall([gevent.spawn(request) for _ in range(5)], raise_error=True)
"""

PROGRAMS = {
    "patch first": PATCH + START + SERVE,
    "import first": START + PATCH + SERVE,
    "query first": START + QUERY + PATCH + SERVE,
    "gunicorn --preload": START + QUERY + FORK + PATCH + SERVE,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    cluster = Secured(tmp_path_factory.mktemp("gevent"))
    try:
        yield cluster.start().with_users()
    finally:
        cluster.stop()


@pytest.mark.parametrize("order", PROGRAMS)
def test_greenlets_take_turns_with_the_write_lock(cluster: Secured, order: str) -> None:
    command = [sys.executable, "-c", PROGRAMS[order], cluster.url(cluster.port, "ann")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
