"""Limits on the event loop time and the memory that all client connections use together.

A limit for each connection is not enough, because a client can open thousands of connections.
These limits cover the driver's protocol, and apply in addition to each user's quota.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Final, NamedTuple

SLICE_SECONDS: Final = 0.005
"""The length of a time slice. After handling client messages for this long, the event loop runs its
other callbacks."""

OVERRUN_SECONDS: Final = 0.02
"""Duration above which a time slice counts as an overrun. After an overrun, client work pauses for
a whole slice. The pause is needed because sending or receiving a Raft message takes several
iterations of the event loop."""

MAX_PARTIAL_BYTES: Final = 304 << 20
"""Maximum total size of partly received messages. The limit allows four messages of the maximum
size."""

PARTIAL_TIMEOUT_SECONDS: Final = 60.0
"""Maximum time between the first and the last byte of a message."""

Step = Callable[[], bool]
"""A callback that does a small amount of work and returns whether more remains."""


class RoundRobin:
    """Shares the event loop's time fairly among client connections, and leaves time for Raft.

    Normally a step runs immediately. When the steps have used up a time slice, the remaining steps
    wait for the next iteration of the loop and then take turns. Heartbeats are therefore sent on
    time regardless of the client load.
    """

    def __init__(self) -> None:
        self._ready: deque[Step] = deque()
        self._used_seconds = 0.0
        self._is_active = False
        """Whether steps are running or are scheduled for a later iteration of the event loop."""

    def run(self, step: Step) -> None:
        """Call `step` until it returns False. The step must not raise an exception."""
        self._ready.append(step)
        if not self._is_active:
            self._is_active = True
            self._run_slice()

    def _run_slice(self) -> None:
        ready, began = self._ready, perf_counter() - self._used_seconds
        while ready:
            step = ready.popleft()
            if step():
                ready.append(step)
            self._used_seconds = used = perf_counter() - began
            if used >= SLICE_SECONDS:
                self._used_seconds = 0.0
                delay = SLICE_SECONDS if used > OVERRUN_SECONDS else 0
                asyncio.get_running_loop().call_later(delay, self._run_slice)
                return
        self._is_active = False


Disconnect = Callable[[str], None]
"""A callback that closes a connection, given the reason."""


class _Partial(NamedTuple):
    size: int
    timeout: asyncio.TimerHandle


class PartialMessages:
    """Limits the total size and the age of messages that have been received only in part."""

    def __init__(self) -> None:
        self.size = 0
        self._messages: dict[Disconnect, _Partial] = {}

    def hold(self, disconnect: Disconnect, size: int) -> None:
        """Record that `size` bytes of a connection's current message have arrived.

        If the total for all connections exceeds `MAX_PARTIAL_BYTES`, disconnect the client with the
        largest partial message. The `disconnect` callback identifies the connection, and must call
        `release`.
        """
        previous = self._messages.get(disconnect)
        if previous is None:
            reason = (
                f"timed out after {PARTIAL_TIMEOUT_SECONDS:g} s waiting for the rest of a message"
            )
            loop = asyncio.get_running_loop()
            previous = _Partial(0, loop.call_later(PARTIAL_TIMEOUT_SECONDS, disconnect, reason))
        self._messages[disconnect] = _Partial(size, previous.timeout)
        self.size += size - previous.size
        if self.size > MAX_PARTIAL_BYTES:
            largest = max(self._messages, key=lambda key: self._messages[key].size)
            largest("the node is receiving too many large messages; try again later")

    def release(self, disconnect: Disconnect) -> None:
        """Stop tracking a connection's partial message.

        Call this method when the message is complete or the connection closes.
        """
        partial = self._messages.pop(disconnect, None)
        if partial is not None:
            self.size -= partial.size
            partial.timeout.cancel()
