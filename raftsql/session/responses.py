"""The queue of responses to one client.

Responses that are ready at the same time are batched into one message. If a client doesn't read its
responses, the queue grows and the node applies backpressure by no longer reading the client's
requests. While the client isn't reading, the queue is charged to its user's quota.
"""

import asyncio
from collections.abc import Callable

from raftsql.limits.quota import REQUEST_BYTES, Quota
from raftsql.session.metrics import RequestOutcome
from raftsql.sql.commands import size_of_columns
from raftsql_common import frames

MAX_MESSAGE_BYTES = 2 << 20
"""Maximum size of a message that batches several responses."""

PAUSE_READING_BYTES = 8 << 20
"""Queue size above which the node stops reading the client's requests."""

MAX_QUEUED_BYTES = 64 << 20
"""Queue size above which rows are replaced by a retryable error."""


FAILED_TAG = 1
"""The tag that marks an encoded result as an error. The tag is the result's second byte, so
checking it is cheaper than decoding the result."""


class ResponseQueue:
    """Queues frames for one client and writes them in batches."""

    def __init__(
        self, after_turn: Callable[[Callable[[], None]], object], before_send: Callable[[], None]
    ) -> None:
        """Create a response queue. `after_turn` must schedule a callback for the end of the replica
        loop's current iteration. `before_send` is called before each message is written."""
        self._after_turn = after_turn
        self._leaving = before_send
        self._frames: list[frames.ServerFrame] = []
        self._sizes: list[int] = []
        self.size = 0
        """The total size in bytes of the queued frames, plus the size of the last message if that
        message filled the transport's buffer."""
        self._write: Callable[[bytes], None] | None = None
        """The callback that writes a message, or None while writing is paused."""
        self._blocked_bytes = 0
        """The size of the message that filled the transport's buffer."""
        self._is_flush_scheduled = False
        self._read = asyncio.Event()
        self.quota: Quota | None = None
        """The quota that pays for unread responses. The queue's stream sets it."""
        self._charged_bytes = 0
        self.is_lost = False
        """Whether the queue has dropped its frames, and accepts no more."""
        self.over = asyncio.Event()
        """An event that is set when the stream must be closed."""

    def has_room(self, size: int) -> bool:
        """Return whether `size` bytes of rows may be queued."""
        if self.size + size > MAX_QUEUED_BYTES:
            return False
        # The fixed charge for the request has already paid for a small response.
        return size <= REQUEST_BYTES or self.quota is None or self.quota.fits(size, has_begun=True)

    @property
    def is_backed_up(self) -> bool:
        """Whether the client must read responses before the node reads more of its requests."""
        if self.size > PAUSE_READING_BYTES:
            return True
        return self._charged_bytes > 0 and self.quota is not None and not self.quota.fits(0)

    def put(self, frame: frames.ServerFrame, size: int = 64) -> None:
        """Add a frame to the next message."""
        if self.is_lost:
            return
        self._frames.append(frame)
        self._sizes.append(size)
        self.size += size
        if self._write is None:
            self._charge_unread()
        elif not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._after_turn(self.flush)

    def _charge_unread(self) -> None:
        """Charge the queue to the quota. End the stream if even the overdraft is used up."""
        if self.quota is None or self.is_lost:
            return
        if self.quota.fits(0, has_begun=True):
            self._set_charge(self.size)
        else:
            self.close()
            self.over.set()

    def _set_charge(self, size: int) -> None:
        if self.quota is not None:
            self.quota.charge(size - self._charged_bytes)
            self._charged_bytes = size

    def close(self) -> None:
        """Drop the unread responses and all later ones."""
        self.is_lost = True
        self._frames, self._sizes = [], []
        self._set_charge(0)

    def flush(self) -> None:
        """Send the queued frames until the transport's buffer is full."""
        self._is_flush_scheduled = False
        while self._frames and self._write is not None:
            self._leaving()
            number, size = _next_batch(self._sizes)
            message = frames.encode_message(self._frames[:number])
            del self._frames[:number], self._sizes[:number]
            self._blocked_bytes += size
            self._write(message)  # The transport may call `pause` from here.
            if self._write is not None:
                self._unblock()

    def pause(self) -> None:
        """Stop sending, because the transport's buffer is full or the connection is closing."""
        self._write = None
        self._charge_unread()

    def resume(self, write: Callable[[bytes], None]) -> None:
        """Resume sending.

        Queued and future frames are passed to `write` until `pause` is called.
        """
        self._write = write
        self._unblock()
        self.flush()

    def _unblock(self) -> None:
        self.size -= self._blocked_bytes
        self._blocked_bytes = 0
        if self._charged_bytes:
            self._set_charge(0)
        self._read.set()

    async def wait_for_reader(self) -> None:
        """Wait until the client has read enough responses for the node to accept more requests."""
        while self.is_backed_up:
            self._read.clear()
            await self._read.wait()


def _next_batch(sizes: list[int]) -> tuple[int, int]:
    """Return how many frames fit in the next message, and their total size."""
    size = 0
    for number, length in enumerate(sizes):
        if number and size + length > MAX_MESSAGE_BYTES:
            return number, size
        size += length
    return len(sizes), size


def outcome_of(frame: frames.ServerFrame) -> RequestOutcome:
    """Return the outcome that a response frame reports."""
    match frame:
        case frames.ErrorResponse():
            return RequestOutcome.REJECTED
        case frames.Result() if memoryview(frame.payload)[1] == FAILED_TAG:
            return RequestOutcome.FAILED
        case _:
            return RequestOutcome.DONE


def size_of(frame: frames.ServerFrame) -> int:
    """Return the approximate size of a frame."""
    match frame:
        case frames.Page():
            return len(memoryview(frame.rows)) + size_of_columns(frame.columns or [])
        case frames.Changes():
            return len(memoryview(frame.commits))
        case frames.Result():
            return len(memoryview(frame.payload))
        case _:
            return 64
