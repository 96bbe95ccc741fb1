"""Tests for bookmarks, compare-and-swap and watches in the configuration store example."""

from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest

from examples.settings import Settings, prefer_node
from tests.examples.conftest import Start
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_bookmark_is_honored_on_every_node_during_failover(
    cluster: Cluster,
) -> None:
    nodes = cluster.start_nodes(3)
    writer = Settings(cluster.url)
    writer.create()
    readers = [Settings(prefer_node(cluster.url, number)) for number in range(3)]
    assert {reader.connection.node for reader in readers} == {node.address for node in nodes}
    for value in range(60):
        if value == 20:
            cluster.leader().kill()
        written = writer.put("limit", str(value))
        for reader in readers:
            reader.bookmark = writer.bookmark
            assert reader.read("limit") == written


def test_compare_and_swap_loses_no_update_during_failover(
    cluster: Cluster,
) -> None:
    cluster.start_nodes(3)
    first = Settings(cluster.url)
    first.create()
    first.put("counter", "0")

    def count_up(number: int) -> None:
        settings = Settings(prefer_node(cluster.url, number))
        settings.bookmark = first.bookmark
        for step in range(20):
            if (number, step) == (0, 10):
                cluster.leader().kill()
            while True:
                setting = settings.read("counter")
                assert setting is not None
                if settings.swap(setting, str(int(setting.value or 0) + 1)):
                    break

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(count_up, range(3)))
    assert first.put("end", None).version == 62, "each change must use exactly one version"
    setting = first.read("counter")
    assert setting is not None
    assert setting.value == "60"


def test_watch_delivers_each_change_once_in_order(nodes: AdminCluster) -> None:
    writer, watcher = Settings(nodes.url), Settings(nodes.url)
    writer.create()
    changes = watcher.watch()
    written = [writer.put(f"key{value % 3}", str(value)) for value in range(30)]
    written.append(writer.put("key1", None))
    assert list(islice(changes, len(written))) == written


def test_get_command_accepts_bookmark_from_set_command(nodes: AdminCluster, start: Start) -> None:
    bookmark, _ = start("settings", "set", "limit", "20", url=nodes.url).communicate(timeout=30)
    assert bookmark.startswith("raftsql:1:"), bookmark
    flags = ["get", "limit", "--bookmark", bookmark.strip()]
    output, _ = start("settings", *flags, url=nodes.url).communicate(timeout=30)
    assert "value='20'" in output


def test_prefer_node_rotates_hosts() -> None:
    url = "raftsql://ada:secret@a:1,b:2/?timeout=3"
    assert prefer_node(url, 0) == url
    assert prefer_node("raftsql://a:1,b:2,c:3/?timeout=3", 1) == "raftsql://b:2,c:3,a:1/?timeout=3"
