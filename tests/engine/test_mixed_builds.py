"""Tests of replaying writes that another build has executed, and of the cluster version."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from raftsql.engine import chunks, system_tables
from raftsql.engine.checksum import checksum_file
from raftsql.engine.errors import BuildMismatch, Diverged, StateMachineStopped, UnsupportedVersion
from raftsql.engine.system_tables import OutvotedLeader
from raftsql.sql.commands import (
    ClusterState,
    CommandKind,
    Done,
    Settings,
    encode_command,
)
from tests.support.engine import Harness, dump, execute

INSERT = "INSERT INTO plain(x) VALUES (sin(1))"


class Builds:
    """A leader, and a follower that has a different build ID."""

    def __init__(self, directory: Path) -> None:
        self.leader = Harness(directory / "leader.db")
        self.follower = Harness(directory / "follower.db")
        self.leader.script("CREATE TABLE plain(id INTEGER PRIMARY KEY, x)")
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
def builds(tmp_path: Path) -> Iterator[Builds]:
    builds = Builds(tmp_path)
    yield builds
    builds.leader.machine.close()
    builds.follower.machine.close()


def test_replay_has_equal_checksum_but_is_unverified(builds: Builds) -> None:
    assert not builds.follower.machine.has_unverified_writes
    for sql in [INSERT, "CREATE TABLE copied AS SELECT sin(1)"]:
        assert isinstance(builds.leader.sql(sql), Done)
    builds.replay()
    builds.follower.reopen()
    assert builds.follower.machine.has_unverified_writes
    assert not builds.leader.machine.has_unverified_writes
    leader, follower = builds.leader.path, builds.follower.path
    assert checksum_file(leader, cluster=True) == checksum_file(follower, cluster=True)


@pytest.mark.parametrize("is_written_again", [False, True])
def test_verification_covers_only_earlier_writes(builds: Builds, is_written_again: bool) -> None:
    builds.leader.sql(INSERT)
    verified = builds.leader.machine.applied.index
    if is_written_again:
        builds.leader.sql(INSERT)
    builds.replay()
    builds.follower.machine.verified_index = verified
    builds.set_state(ClusterState())  # The next commit stores the outcome.
    builds.follower.reopen()
    assert builds.follower.machine.has_unverified_writes == is_written_again


@pytest.mark.parametrize("chunk_bytes", [chunks.CHUNK_BYTES, 50], ids=["one entry", "chunks"])
def test_replays_transaction(
    builds: Builds, monkeypatch: pytest.MonkeyPatch, chunk_bytes: int
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", chunk_bytes)
    leader = builds.leader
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
    builds.replay()
    assert dump(builds.follower.path) == dump(leader.path)
    assert builds.follower.machine.has_unverified_writes


@pytest.mark.parametrize("is_outvoted", [False, True])
def test_stops_at_different_result(builds: Builds, is_outvoted: bool) -> None:
    if is_outvoted:
        term = builds.leader.machine.applied.term
        builds.follower.machine.record_outvoted(OutvotedLeader(term, b"checksum"))
    builds.change_sine()
    builds.leader.sql(f"{INSERT} RETURNING x")
    builds.assert_follower_stops()


def test_stops_at_statement_that_only_leaders_build_accepts(builds: Builds) -> None:
    builds.follower.machine.connection.create_scalar_function("sin", None, 1)
    builds.leader.sql(INSERT)
    builds.assert_follower_stops()


def test_difference_within_one_build_is_ordinary_divergence(builds: Builds) -> None:
    builds.follower.machine.build = builds.leader.machine.build
    builds.change_sine()
    builds.leader.sql(f"{INSERT} RETURNING x")
    with pytest.raises(Diverged) as raised:
        builds.replay()
    assert not isinstance(raised.value, BuildMismatch)


def test_old_release_stops_before_newer_cluster_version(builds: Builds) -> None:
    applied = builds.leader.machine.applied
    with pytest.raises(UnsupportedVersion):
        builds.set_state(ClusterState(version=2))
    builds.leader.reopen()
    assert builds.leader.machine.applied == applied


def test_schema_of_newer_sqlite_is_not_reported_as_corruption(builds: Builds) -> None:
    builds.leader.machine.close()
    with closing(apsw.Connection(str(builds.leader.path))) as connection:
        connection.execute(
            "PRAGMA writable_schema = ON;"
            "UPDATE sqlite_schema SET sql = sql || ' NEW SYNTAX' WHERE name = 'plain'"
        )
    with pytest.raises(StateMachineStopped, match="new release"):
        builds.leader.reopen()


def test_cluster_version_never_decreases(builds: Builds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system_tables, "MAX_CLUSTER_VERSION", 2)
    builds.set_state(ClusterState(version=2))
    builds.set_state(ClusterState(version=1))
    builds.follower.reopen()
    assert builds.follower.machine.cluster.version == 2
