"""The blocking driver releases its sockets to the databases that it no longer uses."""

from contextlib import closing

import pytest

import raftsql
from raftsql_driver.network import transport
from tests.driver.fake import FakeServer


def used_once(server: FakeServer) -> transport.Cluster:
    with closing(raftsql.connect(server.url)) as connection:
        connection.execute("SELECT 1")
        return connection._cluster


def test_unused_streams_close_after_delay(
    server: FakeServer, three: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(raftsql.connect(three.url)) as busy:
        unused = used_once(server)
        assert unused.streams
        monkeypatch.setattr(transport, "LINGER_S", -1.0)
        used_once(three)
        assert not unused.streams
        assert busy._cluster.streams
    assert used_once(server) is unused


def test_only_most_recent_unused_streams_stay_open(
    server: FakeServer, three: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "MAX_UNUSED_CLUSTERS", 1)
    first, second = used_once(server), used_once(three)
    assert (bool(first.streams), bool(second.streams)) == (False, True)


def test_unused_stream_closes_after_its_node_has_closed_it(server: FakeServer) -> None:
    dropped = FakeServer(1).start()
    try:
        unused = used_once(dropped)
    finally:
        dropped.stop()
    assert any(used_once(server) and not unused.streams for _ in range(1000))
