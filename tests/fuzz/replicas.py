"""Checks that two replicas agree after applying random statements in different batches.

The leader executes each statement. The follower replays the statements in batches of any size, and
is sometimes restarted. Both replicas must have the same results and contents, and pass an integrity
check.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

import apsw

from raftsql.engine import checksum
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.net.admission import Admission, AdmittedRequest
from raftsql.raft.messages import Entry
from raftsql.sql.admission import StatementCache
from raftsql.sql.classify import StatementKind
from raftsql.sql.commands import Done, Settings, Statement, decode_result, encode
from raftsql_common.frames import Run, Work
from tests.fuzz.grammar import Grammar
from tests.support.engine import Harness

STATEMENTS: Final = 400
"""The number of statements in a round."""
REPEATED: Final = 0.25
"""The fraction of statements that repeat a recent one, which only some replicas have cached."""
MAX_CHECKS: Final = 3_000
"""The number of progress handler calls after which a write times out."""
LOGGED: Final = (StatementKind.WRITE, StatementKind.DDL, StatementKind.MAINTENANCE)
HARMLESS: Final = ("malformed inverted", "unable to validate", "CHECK constraint", "NULL value in")
"""Prefixes of the integrity check errors to ignore, because ordinary SQL causes them in plain
SQLite too.
"""


def admitted(admission: Admission, sql: str) -> bool:
    """Return whether a statement is a write that passes validation."""
    request = admission.admit(Run(1, Work.EXECUTE, encode(Statement(sql))))
    return isinstance(request, AdmittedRequest) and request.kind in LOGGED


def run_round(directory: Path, seed: int, note: Callable[[str], None]) -> str:
    """Run one round and return a summary. Raise AssertionError if the replicas differ."""
    rng, admission = Random(seed), Admission(StatementCache())
    grammar = Grammar(rng)
    leader, follower = Harness(directory / "one.db"), Harness(directory / "other.db")
    pending: list[tuple[Entry, bytes | None, str]] = []
    recent: deque[str] = deque(maxlen=10)
    done = sent = 0
    while sent < STATEMENTS:
        if recent and rng.random() < REPEATED:
            sql = rng.choice(recent)
        else:
            sql = grammar.generate("define" if len(grammar.columns) < 4 else "statement")
        if not admitted(admission, sql):
            continue
        recent.append(sql)
        note(sql)
        sent += 1
        settings = Settings(rng.choice([1, 1, 1, 0, 3, 5, 17, 33, 48]))
        entry = leader.log.sql(sql, on=leader.machine, checks=MAX_CHECKS, settings=settings)
        (result,) = leader.machine.apply([entry])
        assert result is not None
        done += isinstance(decode_result(result), Done)
        pending.append((entry, result, sql))
        if sql.startswith(("CREATE", "ALTER", "DROP")):
            grammar.load_schema(leader.path)
        if rng.random() < 0.08 or sent == STATEMENTS:
            catch_up(follower, pending, rng)
    assert_equal(leader.path, follower.path)
    for harness in (leader, follower):
        harness.machine.close()
        assert not integrity_errors(harness.path), integrity_errors(harness.path)
    return f"{sent} statements, {done} done"


def catch_up(
    follower: Harness, pending: list[tuple[Entry, bytes | None, str]], rng: Random
) -> None:
    """Apply the pending entries in batches of random size, and compare the results with the
    leader's.
    """
    while pending:
        batch = pending[: rng.choice([1, 2, 5, 50])]
        del pending[: len(batch)]
        actual: list[bytes | None] = []
        while len(actual) < len(batch):
            actual += follower.machine.apply([entry for entry, _, _ in batch[len(actual) :]])
        for (_, expected, sql), result in zip(batch, actual, strict=True):
            assert result == expected, f"results differ: {expected!r:.300} {result!r:.300} {sql}"
    if rng.random() < 0.2:
        follower.reopen()


def assert_equal(left: Path, right: Path) -> None:
    """Compare the checksums of two databases, as `raftsql verify` does."""
    difference = checksum.compare(
        checksum.checksum_file(left, cluster=True), checksum.checksum_file(right, cluster=True)
    )
    assert not difference, f"replicas differ: {difference}"


def integrity_errors(path: Path) -> list[str]:
    """Return the errors that SQLite's integrity check finds in a file."""
    connection = open_connection(path, ConnectionKind.SERVICE)
    try:
        actual = [str(row[0]) for row in connection.execute("PRAGMA integrity_check(20)")]
    except (apsw.Error, UnicodeError) as error:
        return [] if "UTF-8" in str(error) or "utf-8" in str(error) else [str(error)]
    finally:
        connection.close(True)
    return [item for item in actual if item != "ok" and not item.startswith(HARMLESS)]
