"""What the driver knows about a `with` block that has not ended yet.

A generator can leave a block open while its caller uses the connection. The invariant: a write
counts as a block's own unless the block's generator is suspended.
"""

import threading
import weakref
from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType
from typing import Final

_GENERATOR: Final = CO_GENERATOR | CO_ASYNC_GENERATOR


class OpenBlock:
    """One run of `with connection:` or `with connection.transaction():`."""

    number = 0
    """The block's position among the connection's blocks and writes, or 0 if that is unknown."""
    savepoint: str | None = None
    """The savepoint's name, an empty string if the block began the transaction, or else None."""
    last_write = 0
    """The position of the block's latest write in the open transaction, or 0."""
    first_guest = 0
    """The position of the first write that other code has made while the block was suspended."""
    has_begun = False
    """Whether a statement in the block's generator has begun the transaction implicitly."""
    is_shared = False
    """Whether the transaction may hold the work of code outside the block."""
    is_over = False
    """Whether the block's transaction or savepoint has ended while the block was suspended."""

    def __init__(self, frame: FrameType | None = None) -> None:
        self.thread = threading.get_ident()
        self.frame = _generator_frame(frame)
        """The frame of the generator that contains the block, which it doesn't keep alive."""
        self._generator = self.frame and weakref.ref(self.frame.f_generator)

    @property
    def is_running(self) -> bool:
        """Whether the block is in a generator that is running."""
        if self.frame is None or self._generator is None:
            return False
        # While `close` is delegated by `yield from`, the generator runs without being on the stack.
        return self.frame.f_back is not None or getattr(self._generator(), "gi_running", False)

    @property
    def is_suspended(self) -> bool:
        """Whether the block is in a generator that waits at a `yield`, and not at an `await`."""
        if self._generator is None or self.is_running:
            return False
        return not getattr(self._generator(), "ag_running", False)

    @property
    def is_orphaned(self) -> bool:
        """Whether the block's generator was dropped, or has finished without ending the block."""
        if self._generator is None or self.is_running:
            return False
        return (generator := self._generator()) is None or not getattr(generator, "gi_frame", True)

    def note_write(self, number: int) -> None:
        self.is_shared |= not self.is_running
        # A blocking generator that was dropped is being closed, so the write may be its cleanup.
        is_closing = self.frame and self.frame.f_code.co_flags & CO_GENERATOR and self.is_orphaned
        if self.is_suspended and not is_closing:
            self.first_guest = self.first_guest or number
        else:
            self.last_write = number

    def note_end(self, *, is_committed: bool) -> None:
        """Note that the transaction has ended. A block that ends it itself covers the next one."""
        if self.is_over:
            return
        has_work = self.last_write or (self.savepoint == "" and self.first_guest)
        is_undone = bool(has_work) and not is_committed
        self.is_over = self.is_suspended and (is_undone or self.savepoint is not None)
        self.last_write = int(self.is_over and is_undone)  # The block's end must report the loss.
        self.savepoint, self.first_guest = None, 0
        self.has_begun = self.is_shared = False


def _generator_frame(frame: FrameType | None) -> FrameType | None:
    """Return `frame` if it is a generator's. A `@contextmanager` stands for its user's frame."""
    caller = frame
    while caller is not None and caller.f_code.co_flags & _GENERATOR:
        caller = caller.f_back
    if caller is frame:
        return None
    if caller is not None and caller.f_code.co_name in ("__enter__", "__aenter__"):
        return _generator_frame(caller.f_back)
    return frame
