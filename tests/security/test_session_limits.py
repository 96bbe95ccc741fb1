"""Tests that users can't exhaust the cluster's client sessions."""

import subprocess
import sys

import pytest

import raftsql as driver
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(120)]


def sessions(secured: Secured) -> int:
    """Return the number of open client sessions."""
    return int(secured.nodes[0].status()["sessions"])


def test_read_only_user_gets_no_session(secured: Secured) -> None:
    before = sessions(secured)
    with secured.connect("eva") as eva:
        with pytest.raises(driver.ProgrammingError, match="permission denied"):
            eva.execute("DELETE FROM orders")
        eva.execute("BEGIN IMMEDIATE")
        assert eva.execute("SELECT 1").fetchall() == [(1,)]
        eva.execute("COMMIT")
    assert sessions(secured) == before


def test_application_closes_its_session_on_exit(secured: Secured) -> None:
    before = sessions(secured)
    script = (
        "import sys, raftsql\n"
        "connection = raftsql.connect(sys.argv[1], autocommit=True)\n"
        "connection.execute('UPDATE orders SET what = what')\n"
        "print('written', flush=True)\n"
        "sys.stdin.read()\n"
    )
    command = [sys.executable, "-P", "-c", script, secured.url(secured.port, "ann")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == b"written\n"
        assert sessions(secured) == before + 1
    wait_until(lambda: sessions(secured) == before, "the end of the session")
