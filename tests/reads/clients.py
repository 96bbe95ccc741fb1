"""Clients that have their own connections to the nodes, and queries that are hard on a node."""

import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from typing import Any, Final

from raftsql_proto import users_pb2
from tests.support.nodes import Node
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

type Connect = Callable[..., Any]
"""Takes the arguments of `raftsql.connect`. The default mode is autocommit."""

PASSWORD: Final = "a long enough word"

NUMBERS: Final = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) "

ENDLESS: Final = NUMBERS.format(-1) + "SELECT max(i) FROM n"

_EIGHT_MILLION_NULLS: Final = "CAST(x'EB00800000' || zeroblob(8388608) AS BLOB)"

UNINTERRUPTIBLE: Final = f"SELECT json_extract({_EIGHT_MILLION_NULLS}" + ", '$[#-1]'" * 999 + ")"

_numbers = count(1)


def unique_name() -> str:
    return f"name{next(_numbers)}"


def many_pages(table: str) -> str:
    """Return a query that repeats the table's rows 100 times, over many pages."""
    return NUMBERS.format(100) + f"SELECT {table}.*, zeroblob(50000) FROM n CROSS JOIN {table}"


def value(connection: Any, sql: str) -> Any:
    ((result,),) = connection.execute(sql).fetchall()
    return result


def port_of(node: Node) -> int:
    return int(node.address.rpartition(":")[2])


def leader_of(secured: Secured) -> Node:
    running = [node for node in secured.nodes if node.process is not None]
    return wait_until(lambda: next(filter(Node.is_leader, running), None), "a leader")


def follower_of(secured: Secured) -> Node:
    leader = leader_of(secured)
    return next(node for node in secured.nodes if node is not leader)


def add_reader(secured: Secured) -> str:
    """Add a user who may read all tables, and return the name."""
    name = unique_name()
    secured.change(name, add=users_pb2.AddUser(password=PASSWORD, role="ROLE_READ"))
    return name


def trusting(secured: Secured) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=secured.clients.certificate)


@contextmanager
def repeating[T](work: Callable[[], T]) -> Iterator[list[T]]:
    """Call `work` in a thread, from before the block until after it, and collect its results."""
    results: list[T] = []
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(0.002):
            results.append(work())
        results.append(work())

    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(repeat)
        try:
            wait_until(lambda: results or future.done(), "the first result")
            yield results
        finally:
            has_ended.set()
        future.result()
