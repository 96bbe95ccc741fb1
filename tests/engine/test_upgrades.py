"""Tests of the cluster version and metadata, and of databases that a newer release has written."""

from contextlib import closing

import apsw
import pytest

from raftsql.engine.errors import StateMachineStopped, UnsupportedVersion
from raftsql.engine.sqlite import system_tables
from raftsql.sql.commands import ClusterState, CommandKind, Metadata
from tests.support.engine import Harness


def set_version(harness: Harness, version: int) -> None:
    harness.apply(harness.log.append(CommandKind.CLUSTER_STATE, ClusterState(version)))


def test_old_release_stops_before_newer_cluster_version(harness: Harness) -> None:
    applied = harness.machine.applied
    with pytest.raises(UnsupportedVersion):
        set_version(harness, 2)
    harness.reopen()
    assert harness.machine.applied == applied


def test_schema_of_newer_sqlite_is_not_reported_as_corruption(harness: Harness) -> None:
    harness.sql("CREATE TABLE plain(x)")
    harness.machine.close()
    with closing(apsw.Connection(str(harness.path))) as connection:
        connection.execute(
            "PRAGMA writable_schema = ON;"
            "UPDATE sqlite_schema SET sql = sql || ' NEW SYNTAX' WHERE name = 'plain'"
        )
    with pytest.raises(StateMachineStopped, match="new release"):
        harness.reopen()


def test_cluster_version_never_decreases(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system_tables, "MAX_CLUSTER_VERSION", 2)
    set_version(harness, 2)
    set_version(harness, 1)
    harness.reopen()
    assert harness.machine.cluster.version == 2


def test_metadata_accepts_only_the_next_revision(harness: Harness) -> None:
    for metadata in (Metadata(1, b"first"), Metadata(1, b"late"), Metadata(3, b"early")):
        harness.apply(harness.log.append(CommandKind.METADATA, metadata))
    harness.reopen()
    assert harness.machine.metadata == Metadata(1, b"first")
