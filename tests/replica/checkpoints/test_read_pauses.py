"""Tests that overlapping read views can't grow the WAL without bound, on a real database file."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.checkpoints import rules
from raftsql.sql.commands import ErrorCode
from tests.support.checkpoints import PAGE_BYTES, CheckpointedNode
from tests.support.reader_stream import ReaderStream
from tests.support.readers import Outcome, Rejected

COMMIT_BYTES = 2 * PAGE_BYTES

MAX_WASTED_COMMITS = 50


class Begun(NamedTuple):
    stream: ReaderStream
    first: Outcome


class Node(CheckpointedNode):
    """Commits once and tries to restart the WAL in each step of 100 ms."""

    largest_wal = 0

    def begin(self) -> Begun:
        stream = self.open_stream(in_transaction=True)
        return Begun(stream, self.query(stream, "SELECT n FROM t"))

    def step(self, pages: int = 0) -> None:
        self.begin_write(pages)
        self.commit()
        self.largest_wal = max(self.largest_wal, self.machine.wal_bytes)
        self.tick()

    def end(self, begun: Begun) -> bool:
        """End a transaction, and return whether it still had its read view."""
        assert begun.first.value is not None
        outcome = self.query(begun.stream, "SELECT n FROM t")
        self.close_stream(begun.stream)
        if isinstance(outcome.value, Rejected):
            assert outcome.value.error_code is ErrorCode.TRANSACTION_ABORTED
        return not isinstance(outcome.value, Rejected)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(rules, "MAX_WASTED_BYTES", MAX_WASTED_COMMITS * COMMIT_BYTES)
    monkeypatch.setattr(rules, "MAX_WAL_BYTES", 0)
    monkeypatch.setattr(rules, "RETRY_MS", 0)
    with closing(Node(tmp_path / "database", Disk())) as node:
        node.tick()
        yield node


@pytest.mark.parametrize(("steps", "all_survive"), [(3, True), (10, False)])
def test_overlapping_views_do_not_grow_wal(node: Node, steps: int, all_survive: bool) -> None:
    open_ = deque[Begun]()
    survived = []
    for _ in range(5 * MAX_WASTED_COMMITS):
        open_.append(node.begin())
        node.step()
        if len(open_) >= steps:
            survived.append(node.end(open_.popleft()))
    assert MAX_WASTED_COMMITS < node.largest_wal / COMMIT_BYTES < 2 * MAX_WASTED_COMMITS
    assert all(survived) is all_survive


def test_one_long_view_is_kept(node: Node) -> None:
    node.begin_write(4 * MAX_WASTED_COMMITS)  # The first checkpoint copies this large write.
    node.commit()
    export = node.begin()
    for _ in range(2 * MAX_WASTED_COMMITS):
        node.step()
    assert node.end(export)


def test_long_view_is_kept_when_an_older_one_ends(node: Node) -> None:
    older = node.begin()
    for _ in range(2 * MAX_WASTED_COMMITS):
        node.step()
    newer = node.begin()
    for _ in range(MAX_WASTED_COMMITS):
        node.step()
    assert node.end(older)
    for _ in range(20):
        node.step()
    assert node.end(newer)


def test_read_pause_ends_although_a_backup_prevents_the_restart(node: Node) -> None:
    with closing(open_connection(node.path, ConnectionKind.READER)) as backup:
        for _ in range(2 * MAX_WASTED_COMMITS):
            backup.execute("BEGIN; SELECT * FROM t").fetchall()
            node.step()
            if (held_back := node.begin()).first.value is None:
                break
            node.end(held_back)
            backup.execute("COMMIT")
        assert held_back.first.value is None, "a read pause has begun"
        for _ in range(rules.MAX_READ_PAUSE_MS // 100):
            node.step()
        assert held_back.first.value is not None


@pytest.mark.parametrize("has_room", [True, False])
def test_only_the_hard_bound_ends_a_result_that_is_too_large_to_store(
    node: Node, monkeypatch: pytest.MonkeyPatch, has_room: bool
) -> None:
    """An export begins its second table, and all that its first table held is now wasted."""
    monkeypatch.setattr(rules, "STORED_RATIO", 0)
    monkeypatch.setattr(rules, "MIN_BOUND_BYTES", 0)
    first = node.begin()
    for _ in range(2 * MAX_WASTED_COMMITS):
        node.step()
    cursor = node.query(node.open_stream(), "SELECT n FROM t, json_each('[1, 2]')", 1).get().more
    node.end(first)
    if not has_room:
        node.space_bytes = node.machine.wal_bytes
    for _ in range(20):
        node.step()
    with nullcontext() if has_room else pytest.raises(Rejected, match="no room"):
        assert node.fetch(cursor).get().length == 1


def test_hard_bound_closes_view_that_opened_during_slow_copy(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No write follows, as when a replay waits for the restart."""
    monkeypatch.setattr(rules, "MIN_BOUND_BYTES", 0)
    node.space_bytes = 0
    node.begin()
    node.step(20)
    while node.checkpoints.read_pause_began_ms is None:
        node.tick()
    with patch.object(node.jobs, "copy", return_value=None):
        while node.checkpoints.read_pause_began_ms is not None:
            node.tick()
        late = node.begin()
    for _ in range(20):
        node.tick()
    assert node.machine.wal_bytes == 0
    assert not node.end(late)
