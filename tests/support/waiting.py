"""Waits for a condition: `wait_until` in blocking code, and `until` in coroutines."""

import asyncio
import time
from collections.abc import Callable
from typing import Final

WAIT_TIMEOUT_SECONDS: Final = 60.0
"""Default timeout in seconds for any wait.

The timeout exists only to detect hangs, so it is generous enough for a busy machine.
"""
POLL_SECONDS: Final = 0.05
MAX_POLL_SECONDS: Final = 0.2
"""The interval in a long wait. Asking a node for its status costs 15 to 30 ms of CPU time."""
ASYNC_POLL_SECONDS: Final = 0.001
"""The interval for coroutines is shorter, because most of them only check their own process."""


def wait_until[T](
    condition: Callable[[], T], what: str, seconds: float = WAIT_TIMEOUT_SECONDS
) -> T:
    """Poll `condition` and return its first truthy result.

    `what` describes the condition in the timeout error.
    """
    started = time.monotonic()
    while not (result := condition()):
        waited = time.monotonic() - started
        assert waited < seconds, f"timed out after {seconds} s waiting for {what}"
        time.sleep(min(max(POLL_SECONDS, waited / 10), MAX_POLL_SECONDS))
    return result


async def until[T](condition: Callable[[], T], what: str = "a condition") -> T:
    """Like `wait_until`, but let the event loop run between the polls."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        await asyncio.sleep(ASYNC_POLL_SECONDS)
    return result
