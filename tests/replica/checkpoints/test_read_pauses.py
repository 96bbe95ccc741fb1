"""Tests that overlapping read views can't grow the WAL without bound, on a real database file."""

from collections import deque
from collections.abc import Iterator
from contextlib import closing, nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.checkpoints import rules
from raftsql.replica.requests import Read
from raftsql_common.stored_types import ErrorCode
from tests.support.checkpoints import PAGE_BYTES, CheckpointedNode
from tests.support.readers import Outcome, Rejected

COMMIT_BYTES = 2 * PAGE_BYTES

MAX_WASTED_COMMITS = 50


class Node(CheckpointedNode):
    """Commits once and tries to restart the WAL in each step of 100 ms."""

    largest_wal = 0

    def begin(self) -> Read:
        read = Read("SELECT n FROM t", None, Outcome(), keep_view=lambda view: view)
        self.readers.pool.submit(read)
        return read

    def step(self, pages: int = 0) -> None:
        self.begin_write(pages)
        self.commit()
        self.largest_wal = max(self.largest_wal, self.machine.wal_bytes)
        self.tick()

    def end(self, first: Read) -> bool:
        """End a transaction, and return whether it still had its read view."""
        assert first.view is not None
        again = Read("SELECT n FROM t", None, outcome := Outcome(), view=first.view)
        self.readers.pool.submit(again)
        first.view.finish()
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
    open_ = deque[Read]()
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
            if (held_back := node.begin()).reply.value is None:
                break
            node.end(held_back)
            backup.execute("COMMIT")
        assert held_back.reply.value is None, "a read pause has begun"
        for _ in range(rules.MAX_READ_PAUSE_MS // 100):
            node.step()
        assert held_back.reply.value is not None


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
    cursor = node.readers.read("SELECT n FROM t, json_each('[1, 2]')", page_rows=1).more
    node.end(first)
    if not has_room:
        node.space_bytes = node.machine.wal_bytes
    for _ in range(20):
        node.step()
    with nullcontext() if has_room else pytest.raises(Rejected, match="no room"):
        assert node.readers.next_page(cursor).length == 1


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
