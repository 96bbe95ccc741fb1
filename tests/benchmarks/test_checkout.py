"""Each variant of the Django checkout runs in the transaction mode that its name promises."""

from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path
from random import Random
from urllib.request import urlopen

import pytest

from benchmarks.results import LOGIN, LOGIN_CONCURRENT
from benchmarks.systems.base import Endpoint, System
from benchmarks.systems.raftsql import SYSTEMS, LoginCluster
from benchmarks.workloads.checkout import Checkout
from tests.support.ports import free_port

pytest.importorskip("django")
pytestmark = [pytest.mark.e2e, pytest.mark.slow]

CHECKOUT = Checkout(customers=5, products=10)
ORDERS = 10


def set_up(system: System, endpoint: Endpoint) -> None:
    with closing(system.connect(endpoint)) as client:
        CHECKOUT.set_up(client)


def place_orders(system: System, endpoint: Endpoint) -> None:
    with closing(system.connect(endpoint)) as client:
        rows_before = CHECKOUT.count_rows(client)
        operation = CHECKOUT.operation(client, Random(1), 0)
        for _ in range(ORDERS):
            operation()
        CHECKOUT.check(client, rows_before, ORDERS)


def counter(address: str, name: str) -> float:
    with urlopen(f"http://{address}/metrics") as response:
        lines = response.read().decode().splitlines()
    (line,) = (line for line in lines if line.startswith(name))
    return float(line.split()[-1])


def test_only_concurrent_variant_commits_concurrently(tmp_path: Path) -> None:
    systems = {system.name: system for system in SYSTEMS}
    http = f"127.0.0.1:{free_port()}"
    cluster = LoginCluster(tmp_path, size=1, flags=("--http", http))
    try:
        cluster.start()
        endpoint = cluster.endpoint()
        # The workload configures Django, which a process can do only once.
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            pool.submit(set_up, systems[LOGIN], endpoint).result()
            for name, commits in (LOGIN, 0), (LOGIN_CONCURRENT, ORDERS):
                pool.submit(place_orders, systems[name], endpoint).result()
                assert counter(http, "raftsql_concurrent_commits_total") == commits
        # A cause in the SQL would affect every order. A slow moment of the machine affects one.
        assert counter(http, "raftsql_concurrent_fallbacks_total") < ORDERS / 2
    finally:
        cluster.stop()
