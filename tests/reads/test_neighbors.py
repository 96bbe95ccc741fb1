"""One client's query doesn't fail the queries of the same user's other clients."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

import raftsql
from tests.reads.clients import (
    ENDLESS,
    NUMBERS,
    UNINTERRUPTIBLE,
    Connect,
    repeating,
    unique_name,
    value,
)
from tests.support.nodes import Cluster, Node
from tests.support.usage import family
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

NEEDS_SOME_MEMORY = NUMBERS.format(20_000) + "SELECT length(hex(zeroblob(max(i) * 100))) FROM n"

NEEDS_TOO_MUCH_MEMORY = "SELECT length(max({}))".format(
    ", ".join(f"zeroblob({10_000_000 + n}) || ''" for n in range(40))
)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with Cluster(tmp_path_factory.mktemp("neighbors")) as cluster:
        yield cluster.bootstrap("--max-read-memory-bytes", "256MiB", "--max-read-workers", "4")


@pytest.mark.parametrize(
    ("sql", "seconds", "error"),
    [
        pytest.param(ENDLESS, 0.5, "statement timeout", id="endless"),
        pytest.param(UNINTERRUPTIBLE, 0.3, "statement timeout", id="uninterruptible"),
        pytest.param(NEEDS_TOO_MUCH_MEMORY, 30, "max_read_memory_bytes", id="memory"),
    ],
)
def test_query_that_exceeds_a_limit_fails_alone(
    node: Node, connect: Connect, sql: str, seconds: float, error: str
) -> None:
    process = unique_name()
    culprit = connect(node.url, application_name=process, statement_timeout=seconds)
    neighbors = [connect(node.url, application_name=process), connect(node.url)]
    seen: set[int] = set()

    def has_lost_a_process() -> bool:
        assert node.process is not None
        running = set(family([node.process.pid]))
        seen.update(running)
        return seen != running

    def has_exceeded_limit() -> bool:
        with pytest.raises(raftsql.OperationalError, match=error):
            culprit.execute(sql)
        # On a busy machine, the timeout can expire before the long step has begun.
        return sql is not UNINTERRUPTIBLE or has_lost_a_process()

    with ExitStack() as stack:
        results = [
            stack.enter_context(repeating(partial(value, neighbor, NEEDS_SOME_MEMORY)))
            for neighbor in neighbors
        ]
        wait_until(has_exceeded_limit, "the query to be stopped")
    assert {length for each in results for length in each} == {4_000_000}
