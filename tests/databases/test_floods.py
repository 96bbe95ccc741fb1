"""Unauthenticated connections to many databases of one node."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftsql.limits.budget import LOOP_SHARE
from raftsql.net.dialer import host_and_port
from raftsql_common import routing
from tests.databases.hosts import call, healthy, query
from tests.support import raw_http2 as http2
from tests.support import usage
from tests.support.nodes import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

NAMES = [f"d{number}" for number in range(6)]
FLOOD_SECONDS = 5


def test_children_share_the_time_for_tls_handshakes(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        node, hello = cluster.bootstrap(), http2.client_hello()
        for name in NAMES:
            call(node.url, "CreateDatabase", name=name)
        query(node.url + NAMES[0], "CREATE TABLE t (x)")
        pids = [healthy(node, name)["pid"] for name in NAMES]
        used, began = sum(map(usage.cpu_seconds, pids)), time.monotonic()

        def attack(name: str) -> int:
            handshakes = 0
            while time.monotonic() < began + FLOOD_SECONDS:
                with socket.create_connection(host_and_port(node.address), 30) as client:
                    client.sendall(routing.request(name))
                    client.recv(routing.MAX_BYTES)
                    client.sendall(hello)
                    handshakes += client.recv(1) == hello[:1]
            return handshakes

        with ThreadPoolExecutor(4 * len(NAMES)) as pool:
            attacks = pool.map(attack, 4 * NAMES)
            assert query(node.url + NAMES[0], "INSERT INTO t VALUES (1) RETURNING x") == [(1,)]
            assert all(attacks)
        cores = (sum(map(usage.cpu_seconds, pids)) - used) / (time.monotonic() - began)
        # The budget can't measure idle work, or accepting and closing a socket.
        assert cores < 2.5 * LOOP_SHARE
