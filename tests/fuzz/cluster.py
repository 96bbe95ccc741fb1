"""Sends random SQL to three real nodes, kills nodes at random, and verifies that the replicas
match.

No statement may crash a node or stop it permanently, whether the statement succeeds or fails.
"""

import json
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

import raftsql as driver
from raftsql.engine.writes import chunks
from tests.fuzz.grammar import Grammar
from tests.support import incidents
from tests.support import nodes as real_nodes
from tests.support.fork_server import ForkServer
from tests.support.nodes import Nodes, raftsql

STATEMENTS: Final = 500
"""The number of statements in a round."""
BETWEEN_KILLS: Final = 60
"""The average number of statements between two kills."""
MODES: Final = ("DEFERRED", "IMMEDIATE", "CONCURRENT")
STATEMENT_TIMEOUT_MS: Final = 1_000
"""The statement timeout in milliseconds.

A timeout is needed because some random statements never finish.
"""
MAX_DATABASE_BYTES: Final = 512 << 20
"""The database size in bytes at which a round ends early.

A larger database would only slow the round down.
"""
CHUNK_SIZES: Final = (32, 128, chunks.CHUNK_BYTES)
"""The chunk size of each node, in bytes.

The first two nodes have tiny chunk sizes. While either of them is the leader, many writes are
replicated in chunks.
"""
FORKS: Final = [
    ForkServer(f"import {chunks.__name__} as chunks; chunks.CHUNK_BYTES = {size}")
    for size in CHUNK_SIZES
]
"""One fork server per node.

Each server has a different string hash seed, to check that results don't depend on the seed.
"""


class ForkedNodes(Nodes):
    """A cluster whose nodes start quickly, by forking from preloaded processes."""

    def start(self, number: int) -> None:
        real_nodes.fork_server = FORKS[number - 1]
        super().start(number)


def run_round(directory: Path, seed: int, note: Callable[[str], None]) -> str:
    """Run one round and return a summary. Raise AssertionError if a guarantee is violated."""
    rng = Random(seed)
    grammar = Grammar(rng)
    done = kills = 0
    by_age = [1, 2, 3]
    """The node numbers, with the longest-running node first."""
    with (
        ForkedNodes(len(FORKS), directory=directory / "nodes") as nodes,
        driver.connect(nodes.url, autocommit=True, timeout=60) as connection,
    ):
        connection.execute(f"PRAGMA statement_timeout = {STATEMENT_TIMEOUT_MS}")
        for _ in range(STATEMENTS):
            sql = grammar.generate("define" if len(grammar.columns) < 4 else "statement")
            note(sql)
            try:
                if rng.random() < 0.2:
                    with connection.transaction(rng.choice(MODES)):
                        connection.execute(sql)
                        connection.execute(grammar.generate("statement"))
                else:
                    connection.execute(sql)
                done += 1
            except driver.Unavailable:
                raise
            except driver.Error:
                pass  # Most random statements are rejected or fail.
            if sql.startswith(("CREATE", "ALTER", "DROP")):
                grammar.load_schema(nodes.data(by_age[0]) / "database.db")
            files = nodes.data(by_age[0]).glob("database.db*")
            if sum(file.stat().st_size for file in files) > MAX_DATABASE_BYTES:
                break
            if rng.random() < 1 / BETWEEN_KILLS:
                incidents.check(nodes.monitors)
                victim = rng.choice(by_age)
                by_age.remove(victim)
                by_age.append(victim)
                nodes.kill(victim)
                nodes.start(victim)
                kills += 1
        incidents.check(nodes.monitors)
        nodes.wait_for_leader(voters=3)
        nodes.wait_until(lambda: all(nodes.status(n) for n in by_age), "a status from every node")
        verify = raftsql("verify", "--json", "--url", nodes.url, seconds=120)
        assert verify.returncode == 0, f"{verify.stdout}{verify.stderr}"
        assert json.loads(verify.stdout)["equal"], verify.stdout
    return f"{done} statements done, {kills} kills"
