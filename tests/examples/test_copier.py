"""Tests that the copier keeps its copy correct even if the copier and the leader are killed.

python -m tests.examples.test_copier 20     # run seeds 1 to 20
"""

import random
import sqlite3
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.support.nodes import STABLE_LEADER, Nodes, kill_all, launch
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

SECONDS = 8.0
READ = "SELECT * FROM stock ORDER BY id"
STATEMENTS = (
    "INSERT INTO stock(id, name, amount) VALUES (abs(random() % 200), hex(randomblob(4)), 1)"
    " ON CONFLICT DO UPDATE SET amount = amount + 1",
    "UPDATE stock SET amount = amount + 1 WHERE id % 7 = abs(random() % 7)",
    "UPDATE OR REPLACE stock SET id = id + 1 WHERE id = abs(random() % 200)",
    "DELETE FROM stock WHERE id = abs(random() % 200)",
    "REPLACE INTO stock VALUES (abs(random() % 200), hex(randomblob(4)), 0)",
)


def run(seed: int, directory: Path) -> str:
    """Write rows while killing the copier and the leader at random.

    Then check that the copy matches the source table.
    """
    rng, copier, kills = random.Random(seed), None, [0, 0]
    with Nodes(3, *STABLE_LEADER, directory=directory / "nodes") as nodes:
        nodes.wait_for_leader(voters=3)
        file = directory / "copy.db"
        command = [sys.executable, "-m", "examples.copier", nodes.url, "stock", str(file)]
        connection = raftsql.connect(nodes.url, autocommit=True)
        connection.execute("CREATE TABLE stock(id INTEGER PRIMARY KEY, name TEXT, amount INT)")
        try:
            copier = launch(command, directory / "copier.log")
            deadline, next_kill, writes = time.monotonic() + SECONDS, 0.0, 0
            while time.monotonic() < deadline:
                if rng.random() < 0.3:
                    with suppress(raftsql.SerializationFailure), connection.transaction():
                        for sql in rng.choices(STATEMENTS, k=3):
                            connection.execute(sql)
                else:
                    connection.execute(rng.choice(STATEMENTS))
                writes += 1
                if time.monotonic() > next_kill:
                    next_kill = time.monotonic() + rng.uniform(0.2, 2.0)
                    if rng.random() < 0.6:
                        kill_all([copier])
                        copier = launch(command, directory / "copier.log")
                        kills[0] += 1
                    elif all(nodes.processes[number].poll() is None for number in (1, 2, 3)):
                        leader = nodes.leader()
                        if leader:
                            nodes.kill(leader)
                            nodes.start(leader)
                            kills[1] += 1
            rows = connection.execute(READ).fetchall()
            wait_until(lambda: copied_rows(file) == rows, f"a copy equal to {len(rows)} rows")
        finally:
            if copier is not None:
                kill_all([copier])
            connection.close()
    log = (directory / "copier.log").read_text()
    assert "Traceback" not in log, log
    return f"seed {seed}: {len(rows)} rows equal after {writes} writes, {kills[0]} kills of the" + (
        f" copier and {kills[1]} of leaders"
    )


def copied_rows(file: Path) -> list[Any]:
    """Return the rows in the copy."""
    with suppress(sqlite3.OperationalError):  # The table may not exist yet.
        copy = sqlite3.connect(file)
        try:
            return copy.execute(READ).fetchall()
        finally:
            copy.close()
    return []


@pytest.mark.slow
def test_copy_survives_leader_and_copier_crashes(tmp_path: Path) -> None:
    run(1, tmp_path)


if __name__ == "__main__":
    for number in range(1, int(sys.argv[1]) + 1):
        with tempfile.TemporaryDirectory() as temporary:
            print(run(number, Path(temporary)), flush=True)
