"""The driver batches the requests of concurrent connections."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from benchmarks.raftsql_loads import Cluster
from benchmarks.work import Work
from raftsql_driver.protocol import BaseStream

pytestmark = pytest.mark.e2e


@contextmanager
def counted_messages() -> Iterator[list[int]]:
    """Yield a list that records the number of requests in each message that the driver sends."""
    counts: list[int] = []
    taken = BaseStream.next_message

    def counted(self: BaseStream) -> bytes:
        waiting = len(self._waiting)
        message = taken(self)
        counts.append(waiting - len(self._waiting))
        return message

    BaseStream.next_message = counted  # type: ignore[method-assign]
    try:
        yield counts
    finally:
        BaseStream.next_message = taken  # type: ignore[method-assign]


def test_concurrent_inserts_share_messages() -> None:
    with Cluster(1) as cluster:
        client = cluster.clients[0]
        client.fill()
        with counted_messages() as counts:
            client.run(Work("insert"), clients=64, seconds=0.4)
    assert max(counts) > 16
