"""DNS lookups of other nodes.

The resolver waits several seconds for each name server that is down, which is longer than most
timeouts between nodes. A lookup therefore precedes those timeouts, and only the resolver limits it.
It has its own thread, because slow lookups would queue up in the event loop's small pool.

Callers that need the same name at the same time share a lookup. No result is kept.
"""

import asyncio
from concurrent.futures import Future
from typing import Any, Final

from raftsql_driver.network import dial

_running: Final[dict[tuple[str, int], Future[Any]]] = {}


async def look_up(host: str, port: int) -> list[tuple[int, Any]]:
    """Return the address families and socket addresses of a host. Raises OSError or ValueError."""
    found = dial.numeric_addresses(host, port)
    if found is None:
        found = await asyncio.wrap_future(_running.get((host, port)) or _start(host, port))
    if isinstance(found, Exception):
        raise found
    return dial.distinct_addresses(found)


def _start(host: str, port: int) -> Future[Any]:
    future = _running[host, port] = Future[Any]()
    future.set_running_or_notify_cancel()  # A canceled caller must not cancel it for the others.

    def report(outcome: Any) -> None:
        _running.pop((host, port), None)
        future.set_result(outcome)

    dial.start_lookup(host, port, report)
    return future
