"""Tests of replaying writes that another build has executed, and of the cluster version."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from raftsql.engine import chunks, system_tables
from raftsql.engine.errors import BuildMismatch, Diverged, StateMachineStopped, UnsupportedVersion
from raftsql.sql.commands import (
    HEADER,
    ClusterState,
    CommandKind,
    Done,
    Settings,
    Statement,
    decode_write,
    encode_command,
)
from tests.support.engine import Harness, dump, execute

SCHEMA = (
    "CREATE TABLE plain(id INTEGER PRIMARY KEY, x)",
    "CREATE TABLE keyed(id PRIMARY KEY, x) WITHOUT ROWID",
    "CREATE TABLE computed(x, twice AS (x * 2), y)",
    "CREATE TABLE stored(x, y AS (sin(x)) STORED)",
    "CREATE TABLE source(x)",
    "CREATE TRIGGER t AFTER INSERT ON source BEGIN INSERT INTO plain(x) VALUES (sin(new.x)); END",
    "CREATE VIRTUAL TABLE search USING fts5(x)",
    "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
    "CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT, x UNIQUE)",
    "INSERT INTO plain VALUES (1, 0), (2, 0)",
    "INSERT INTO keyed VALUES (1, 0), (2, 0)",
)

WRITES = [
    "INSERT INTO plain(x) VALUES (sin(1))",
    "UPDATE plain SET x = sin(1)",
    "DELETE FROM plain WHERE id = 1 + (sin(1) > 1)",
    "INSERT INTO keyed VALUES (3, sin(1))",
    "DELETE FROM keyed WHERE id = 1 + (sin(1) > 1)",
    "INSERT INTO computed VALUES (1, sin(1))",
    "INSERT INTO stored VALUES (1)",
    "INSERT INTO source VALUES (1)",
    "INSERT OR IGNORE INTO counted VALUES (1, 0), (2 + (sin(1) > 1), 0)",
    "INSERT INTO search VALUES (sin(1))",
    "INSERT INTO boxes VALUES (1, 0, sin(1))",
]
"""Writes whose row count is the same for any result of `sin`."""


class Builds:
    """A leader, and a follower that has a different build ID."""

    def __init__(self, directory: Path) -> None:
        self.leader = Harness(directory / "leader.db")
        self.follower = Harness(directory / "follower.db")
        self.leader.script(*SCHEMA)
        self.replay()
        self.follower.machine.build ^= 1

    def set_state(self, state: ClusterState) -> None:
        self.leader.apply(self.leader.log.append(CommandKind.CLUSTER_STATE, state))
        self.replay()

    def replay(self) -> None:
        self.follower.batch(*self.leader.log.entries)

    def change_sine(self) -> None:
        """Make `sin` return a different value on the follower."""
        self.follower.machine.connection.create_scalar_function(
            "sin", lambda _: 1.5, 1, deterministic=True, flags=apsw.SQLITE_INNOCUOUS
        )

    def assert_follower_stops(self) -> None:
        before = dump(self.follower.path)
        with pytest.raises(BuildMismatch):
            self.replay()
        assert dump(self.follower.path) == before


@pytest.fixture
def uniform(tmp_path: Path) -> Iterator[Builds]:
    builds = Builds(tmp_path)
    yield builds
    builds.leader.machine.close()
    builds.follower.machine.close()


@pytest.fixture
def mixed(uniform: Builds) -> Builds:
    uniform.set_state(ClusterState(has_mixed_builds=True))
    return uniform


@pytest.mark.parametrize("is_watched", [False, True])
def test_replays_writes_that_store_equal_rows(mixed: Builds, is_watched: bool) -> None:
    if is_watched:  # The change feed installs a second preupdate hook.
        mixed.leader.apply(mixed.leader.log.append(CommandKind.WATCH, None))
    for sql in [*WRITES, "CREATE TABLE IF NOT EXISTS plain(x)", "DELETE FROM source"]:
        assert isinstance(mixed.leader.sql(sql), Done)
    mixed.leader.many("INSERT INTO plain(x) VALUES (?)", [[1], [2.5], ["a"], [b"b"]])
    transaction = mixed.leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in [*WRITES, "SELECT * FROM search('a')"]:  # Some of these now violate a constraint.
        execute(transaction, sql)
    mixed.leader.commit(transaction)
    mixed.replay()
    assert dump(mixed.follower.path) == dump(mixed.leader.path)


@pytest.mark.parametrize("sql", WRITES)
def test_stops_before_storing_different_value(mixed: Builds, sql: str) -> None:
    mixed.change_sine()
    assert mixed.leader.sql(sql).changes > 0
    mixed.assert_follower_stops()


@pytest.mark.parametrize("chunk_bytes", [chunks.CHUNK_BYTES, 50], ids=["one entry", "chunks"])
@pytest.mark.parametrize("differs", [False, True])
def test_compares_rows_of_transaction(
    mixed: Builds, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int, differs: bool
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", chunk_bytes)
    leader = mixed.leader
    transaction = leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
    transaction.change_settings(Settings.FOREIGN_KEYS | Settings.CASE_SENSITIVE_LIKE)
    execute(transaction, "INSERT INTO plain(x) VALUES (sin(1)), ('a' LIKE 'A')")
    entries = leader.log.entries
    leader.log.commit(transaction)
    final = entries.pop()
    for number in range(transaction.logged.chunk_count):
        body = transaction.logged.chunk(number)
        leader.log.plain(final.kind, encode_command(CommandKind.CHUNK, body, clock_ms=0, seed=0))
    leader.log.plain(final.kind, final.payload)
    leader.batch(*entries)
    if differs:
        mixed.change_sine()
        mixed.assert_follower_stops()
    else:
        mixed.replay()
        assert dump(mixed.follower.path) == dump(leader.path)


@pytest.mark.parametrize(
    "sql",
    ["CREATE TABLE copied AS SELECT sin(1)", "INSERT INTO plain(x) VALUES (CAST(x'ff' AS TEXT))"],
)
def test_stops_at_write_that_no_row_digest_covers(mixed: Builds, sql: str) -> None:
    assert isinstance(mixed.leader.sql(sql), Done)
    mixed.assert_follower_stops()


def test_stops_at_statement_that_only_leaders_build_accepts(mixed: Builds) -> None:
    mixed.follower.machine.connection.create_scalar_function("sin", None, 1)
    mixed.leader.sql(WRITES[0])
    mixed.assert_follower_stops()


def test_stops_at_write_from_before_builds_were_mixed(uniform: Builds) -> None:
    uniform.leader.sql(WRITES[0])
    uniform.assert_follower_stops()


def test_applies_adopted_term_without_comparing(uniform: Builds) -> None:
    uniform.leader.sql(WRITES[0])
    uniform.follower.machine.adopted_term = 1
    uniform.replay()
    assert dump(uniform.follower.path) == dump(uniform.leader.path)


def test_difference_within_one_build_is_ordinary_divergence(mixed: Builds) -> None:
    mixed.follower.machine.build = mixed.leader.machine.build
    mixed.change_sine()
    mixed.leader.sql("INSERT INTO plain(x) VALUES (sin(1)) RETURNING x")
    with pytest.raises(Diverged) as raised:
        mixed.replay()
    assert not isinstance(raised.value, BuildMismatch)


def test_computes_row_digests_only_while_builds_are_mixed(mixed: Builds) -> None:
    def row_digest() -> int | None:
        mixed.leader.write(Statement(WRITES[0]))
        body = decode_write(mixed.leader.log.entries[-1].payload[HEADER.size :])
        return body.statements[0].row_digest

    mixed.leader.reopen()
    assert row_digest() is not None
    mixed.set_state(ClusterState())
    assert row_digest() is None


def test_old_release_stops_before_newer_cluster_version(uniform: Builds) -> None:
    applied = uniform.leader.machine.applied
    with pytest.raises(UnsupportedVersion):
        uniform.set_state(ClusterState(version=2))
    uniform.leader.reopen()
    assert uniform.leader.machine.applied == applied


def test_schema_of_newer_sqlite_is_not_reported_as_corruption(uniform: Builds) -> None:
    uniform.leader.machine.close()
    with closing(apsw.Connection(str(uniform.leader.path))) as connection:
        connection.execute(
            "PRAGMA writable_schema = ON;"
            "UPDATE sqlite_schema SET sql = sql || ' NEW SYNTAX' WHERE name = 'plain'"
        )
    with pytest.raises(StateMachineStopped, match="new release"):
        uniform.leader.reopen()


def test_cluster_version_never_decreases(uniform: Builds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system_tables, "MAX_CLUSTER_VERSION", 2)
    uniform.set_state(ClusterState(version=2))
    uniform.set_state(ClusterState(version=1))
    uniform.follower.reopen()
    assert uniform.follower.machine.cluster.version == 2
