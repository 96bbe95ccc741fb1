"""Readers that die, and readers whose node freezes, dies or replaces its database."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql_common import frames
from tests.reads.clients import (
    UNINTERRUPTIBLE,
    Connect,
    follower_of,
    leader_of,
    many_pages,
    value,
)
from tests.reads.read_streams import RawStream, is_running, readers_of, wait_for_read_stream
from tests.support import nodes, usage
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

COUNT = "SELECT n FROM counter"


def test_autocommit_read_survives_the_death_of_its_reader(
    secured: Secured, root: Any, connect: Connect
) -> None:
    leader = leader_of(secured)
    client = connect(leader.url)
    assert value(client, COUNT) == 0
    readers = readers_of(leader)
    for pid in readers:
        os.kill(pid, signal.SIGSTOP)
    with ThreadPoolExecutor(1) as thread:
        read = thread.submit(value, client, COUNT)
        try:
            with pytest.raises(TimeoutError):
                read.result(0.2)
        finally:
            for pid in readers:
                os.kill(pid, signal.SIGKILL)
        assert read.result() == 0


def test_transaction_loses_no_update_with_its_reader(
    secured: Secured, root: Any, connect: Connect
) -> None:
    leader = leader_of(secured)
    client = connect(leader.url, autocommit=False)
    seen = value(client, COUNT)
    root.execute("UPDATE counter SET n = n + 10")
    for pid in readers_of(leader):
        os.kill(pid, signal.SIGKILL)
    with pytest.raises(raftsql.SerializationFailure):
        client.execute("UPDATE counter SET n = ?", [seen + 1])
    assert value(root, COUNT) == 10


def test_reader_of_a_frozen_leader_serves_no_stale_read(
    secured: Secured, root: Any, connect_warm: Connect, connect_new: Connect
) -> None:
    leader, follower, token = leader_of(secured), follower_of(secured), secured.token("root")
    client, writer = connect_warm(leader.url), connect_new(follower.url)
    with (
        RawStream(secured, leader, token, for_reads=True) as autocommit,
        RawStream(secured, leader, token, for_reads=True) as transaction,
    ):
        assert autocommit.reach_reader().rows(COUNT) == [[0]]
        assert transaction.reach_reader().rows(COUNT) == [[0]]
        leader.pause()
        try:
            writer.execute("UPDATE counter SET n = 1")
            autocommit.start(COUNT)
            transaction.start(COUNT, transaction=1, begin=frames.Begin.DEFERRED)
            assert value(client, COUNT) == 1
        finally:
            leader.resume()
        for response in (autocommit.response(1), transaction.response(1)):
            is_error = isinstance(response, frames.ErrorResponse)
            assert is_error or frames.decode_rows(response.rows) == [[1]]


def test_no_reader_serves_the_file_that_a_restore_has_replaced(
    secured: Secured, root: Any, connect_warm: Connect, tmp_path: Path
) -> None:
    leader, follower = leader_of(secured), follower_of(secured)
    backup = str(tmp_path / "backup.db")
    assert nodes.raftsql("backup", backup, "--url", leader.url).returncode == 0
    root.execute("UPDATE counter SET n = 1")
    clients = [connect_warm(leader.url), connect_warm(follower.url, consistency="quorum")]
    in_transaction = connect_warm(leader.url, autocommit=False)
    assert [value(client, COUNT) for client in (*clients, in_transaction)] == [1, 1, 1]
    rows = connect_warm(leader.url).execute(many_pages("counter"))
    stale = connect_warm(follower.url, consistency="stale")
    readers = readers_of(leader) + readers_of(follower)

    restored = nodes.raftsql("restore", backup, "--yes", "--url", leader.url)
    assert restored.returncode == 0, restored.stderr
    assert [value(client, COUNT) for client in clients] == [0, 0]
    with pytest.raises(raftsql.TransactionLost):
        in_transaction.execute(COUNT)
    with pytest.raises(raftsql.OperationalError, match="remaining rows"):
        rows.fetchall()
    wait_until(lambda: not any(map(is_running, readers)), "the old readers to exit")
    wait_for_read_stream(stale)
    assert value(stale, COUNT) == 0


def test_no_reader_outlives_its_node(secured: Secured) -> None:
    """One reader is idle, and one is in a step that can't be interrupted."""
    leader = leader_of(secured)
    with (
        RawStream(secured, leader, secured.token("ann"), for_reads=True) as idle,
        RawStream(secured, leader, secured.token("eva"), for_reads=True) as busy,
    ):
        assert idle.reach_reader().rows("SELECT 1") == busy.reach_reader().rows("SELECT 1")
        used = {pid: usage.cpu_seconds(pid) for pid in readers_of(leader)}
        busy.start(UNINTERRUPTIBLE)
        wait_until(
            lambda: any(usage.cpu_seconds(pid) > before + 0.1 for pid, before in used.items()),
            "the query to run",
        )
        leader.kill()
        try:
            assert idle.is_closed_without_response()
            assert busy.is_closed_without_response()
            wait_until(lambda: not any(map(is_running, used)), "the readers to exit")
        finally:
            secured.start()
