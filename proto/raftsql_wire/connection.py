"""The connections of a server, and the messages of their calls in both directions.

A message that fits into one frame, and for which the other side has room, is written in one step
and without waiting. A received message waits here until it is read; meanwhile the other side gets
no more room. So all that the other side can make this one keep is bounded: headers, unread
messages, streams, and answers to its pings.
"""

from __future__ import annotations

import asyncio
import resource
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Callable
from typing import Any, Final
from urllib.parse import quote

import grpc
import msgspec

from raftsql_wire import http2
from raftsql_wire.http2 import (
    DATA,
    HEAD_BYTES,
    LIST_BYTES_MAX,
    MESSAGE_HEAD,
    PREFIX_BYTES,
    Fields,
    ProtocolError,
    Reason,
    Setting,
    Unpacker,
)

STATUS_OF: Final = {code.value[0]: code for code in grpc.StatusCode}

# One call.

STREAM_WINDOW: Final = 4 << 20
"""The bytes that may arrive unread on one stream: enough to fill a link to another continent."""

Failed = Callable[[grpc.StatusCode, str], None]
Taker = Callable[[bytes], Awaitable[None] | None]
"""Takes a message, and may return an awaitable that must end before the next one."""


class Inbox:
    """The received messages of a call, in their order, for one reader."""

    __slots__ = ("_messages", "_reader", "_taker", "is_read_out")

    def __init__(self) -> None:
        self.is_read_out = False
        """The other side has ended its messages."""
        self._messages: deque[bytes] = deque()
        self._reader: asyncio.Future[Awaitable[None] | None] | None = None
        self._taker: Taker | None = None
        """Takes messages as they arrive, while none waits."""

    def deliver(self) -> None:
        """Hand new messages to the taker, or wake the reader."""
        messages, reader = self._messages, self._reader
        while messages and self._taker is not None:
            assert reader is not None, "`each` waits while there is a taker"
            if reader.done():  # It was cancelled, and has not run since.
                self._taker = None
                break
            try:
                work = self._taker(messages.popleft())
            except Exception as error:
                self._taker = None
                if not reader.done():  # Else the message has ended the call.
                    reader.set_exception(error)
            else:
                if work is not None:
                    self._taker = None
                    if not reader.done():
                        reader.set_result(work)
        if reader is not None and messages and not reader.done():
            reader.set_result(None)

    def all_read(self) -> None:
        """No message is left: the other side may send more."""

    def end(self) -> None:
        self.is_read_out = True
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    async def read(self) -> bytes | None:
        """Return the next message, or None at the end."""
        while not self._messages:
            if self.is_read_out:
                return None
            await self._more()
        return self._next()

    async def each(self, take: Taker) -> None:
        """Call `take` for each message as it arrives, to the end. The next ones wait while an
        awaitable that it returned is awaited."""
        while True:
            work = None
            if self._messages:
                work = take(self._next())
            elif self.is_read_out:
                return
            else:
                self._taker = take
                try:
                    work = await self._more()
                finally:
                    self._taker = None
            if work is not None:
                await work

    async def _more(self) -> Awaitable[None] | None:
        """Wait for a message or the end; return the awaitable of the taker, if there is one."""
        assert self._reader is None, "one reads at a time"
        self._reader = asyncio.get_running_loop().create_future()
        try:
            return await self._reader
        finally:
            self._reader = None

    def _next(self) -> bytes:
        message = self._messages.popleft()
        if not self._messages:
            self.all_read()
        return message


class Stream(Inbox):
    """One call on a connection, in both directions."""

    __slots__ = (
        "_assembled", "_assembled_bytes", "_turn", "_uncredited", "ahead", "connection",
        "is_closed", "is_writing", "number", "on_failure", "says_no_more", "window",
    )  # fmt: skip

    def __init__(self, connection: Connection, number: int, on_failure: Failed) -> None:
        """`on_failure` is called when the call fails."""
        super().__init__()
        self.number = number
        self.window = connection.stream_window
        """The bytes for which the other side has room."""
        self.ahead = b""
        """Frames that leave together with the next one."""
        self.on_failure = on_failure
        self.says_no_more = False
        """This side has ended its messages."""
        self.is_closed = False
        self.connection = connection
        self._assembled: list[bytes] = []
        """The beginning of a message, or of several."""
        self._assembled_bytes = 0
        self._uncredited = 0
        """Received bytes that were not reported as read."""
        self.is_writing = False
        """A message is leaving in parts."""
        self._turn: asyncio.Future[None] | None = None
        """The future that the rest of it waits for."""

    # Receiving.

    def take(self, data: bytes) -> None:
        size = len(data)
        self._uncredited += size
        if self._uncredited > STREAM_WINDOW:
            raise ProtocolError(Reason.FLOW_CONTROL_ERROR, "more was sent than there was room for")
        if (
            not self._assembled_bytes
            and size >= PREFIX_BYTES
            and not data[0]
            and int.from_bytes(data[1:PREFIX_BYTES], "big") + PREFIX_BYTES == size
        ):
            self._messages.append(data[PREFIX_BYTES:])
        else:
            self._assemble(data)
        self.deliver()
        if self._uncredited >= self.connection.portion and (
            self._reader is not None or not self._messages
        ):
            self._credit()

    def _assemble(self, data: bytes) -> None:
        """Add to the beginning of a message, and take out the complete ones."""
        parts = self._assembled
        parts.append(data)
        self._assembled_bytes += len(data)
        if len(parts[0]) < PREFIX_BYTES:
            parts[:] = [b"".join(parts)]
        if self._assembled_bytes >= PREFIX_BYTES and not self._is_fine(parts[0], 0):
            return
        if self._assembled_bytes < PREFIX_BYTES or self._assembled_bytes < _size(parts[0], 0):
            self.connection.unfinished.hold(self, self._assembled_bytes)
            return
        whole, at = b"".join(parts), 0
        self.drop_unfinished()
        while len(whole) - at >= PREFIX_BYTES:
            if not self._is_fine(whole, at):
                return
            end = at + _size(whole, at)
            if end > len(whole):
                break
            self._messages.append(whole[at + PREFIX_BYTES : end])
            at = end
        if at < len(whole):
            parts.append(whole[at:])
            self._assembled_bytes = len(whole) - at
            self.connection.unfinished.hold(self, self._assembled_bytes)

    def drop_unfinished(self) -> None:
        self.connection.unfinished.release(self)
        self._assembled_bytes = 0
        self._assembled.clear()

    @property
    def is_torn(self) -> bool:
        """Whether a message has arrived only in part."""
        return self._assembled_bytes > 0

    def _is_fine(self, data: bytes, at: int) -> bool:
        """Return whether the message that begins there can be taken; else end the call."""
        size, most = _size(data, at) - PREFIX_BYTES, self.connection.bounds.message_bytes_max
        if data[at]:
            self.on_failure(
                grpc.StatusCode.UNIMPLEMENTED, "compressed messages are not understood here"
            )
        elif size > most:
            self.on_failure(
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                f"a message of {size} bytes is too large: at most {most} are taken",
            )
        return not data[at] and size <= most

    def _credit(self) -> None:
        if self._assembled_bytes and not self.connection.is_trusted:
            return  # A stranger gets no more room before a message is complete.
        self.connection.credit(0 if self.is_read_out else self.number, self.taken_back())

    def report(self) -> None:
        """Report the bytes read, however few."""
        if self._uncredited and not self._messages:
            self._credit()

    def taken_back(self) -> int:
        """Return the number of unreported bytes, which count as reported from now on."""
        size, self._uncredited = self._uncredited, 0
        return size

    def all_read(self) -> None:
        if self._uncredited >= self.connection.portion:
            self._credit()

    # Sending.

    def offer(self, message: bytes, *, ahead: bool = False) -> bool:
        """Send a message now if the other side has room for it; return whether it left. With
        `ahead` it leaves together with the next frames."""
        connection, size = self.connection, len(message) + PREFIX_BYTES
        if (
            size > self.window
            or size > connection.window
            or size > connection.frame_bytes_max
            or not connection.is_writable
            or self.is_writing
            or self.says_no_more
        ):
            return False
        self.window -= size
        connection.window -= size
        head = MESSAGE_HEAD.pack(size >> 8, size & 0xFF, DATA, 0, self.number, 0, len(message))
        frames, self.ahead = self.ahead + head + message, b""
        if ahead:
            self.ahead = frames
        else:
            connection.put(frames)
        return True

    async def write(self, message: bytes) -> None:
        """Send a message; waits only while the other side has no room."""
        if not self.offer(message):
            await self._write_later(message)

    async def _write_later(self, message: bytes) -> None:
        if self.says_no_more:
            raise asyncio.InvalidStateError("the call has ended")
        assert not self.is_writing, "one writes at a time"
        self.is_writing = True
        try:
            await self._write_in_parts(message)
        finally:
            self.is_writing = False
            self.connection.pass_on()

    async def _write_in_parts(self, message: bytes) -> None:
        connection = self.connection
        self.flush()
        rest = memoryview(b"\0" + len(message).to_bytes(PREFIX_BYTES - 1, "big") + message)
        total = len(rest)
        try:
            while rest:
                room = min(self.window, connection.window, connection.frame_bytes_max)
                if room <= 0 or not connection.is_writable:
                    await self._room()
                    continue
                part, rest = rest[:room], rest[room:]
                self.window -= len(part)
                connection.window -= len(part)
                connection.put(http2.frame(http2.DATA, 0, self.number, bytes(part)))
                connection.pass_on()
        except asyncio.CancelledError:
            if len(rest) < total:
                # Half a message can't be taken back, and nothing could follow it.
                connection.reset(self, Reason.CANCEL)
            raise

    async def _room(self) -> None:
        """Wait until more of a message may leave."""
        if self.window > 0:
            self.connection.queue(self)
        else:
            self.connection.pass_on()  # It may have been this one's turn.
        self._turn = asyncio.get_running_loop().create_future()
        try:
            await self._turn
        finally:
            self._turn = None
        if self.says_no_more:
            raise asyncio.InvalidStateError("the call has ended")

    def go_on(self) -> bool:
        """Wake a waiting writer, for room or the end of the call; return whether there was one."""
        if self._turn is None or self._turn.done():
            return False
        self._turn.set_result(None)
        return True

    def widen(self, more: int) -> None:
        """Change the room that the other side has on this stream."""
        had_none = self.window <= 0
        self.window += more
        if self.window > http2.WINDOW_MAX:
            raise ProtocolError(Reason.FLOW_CONTROL_ERROR, "more room than there can be")
        if had_none and self.window > 0:
            self.go_on()

    def flush(self) -> None:
        """Send the frames that would leave with the next message."""
        if self.ahead and not self.connection.is_lost:
            ahead, self.ahead = self.ahead, b""
            self.connection.put(ahead)

    def finish(self, frames: bytes) -> None:
        """End this side of the call with these frames."""
        if self.says_no_more:
            return
        self.says_no_more = True
        self.go_on()
        ahead, self.ahead = self.ahead, b""
        self.connection.put(ahead + frames)
        self.connection.settle(self)

    def break_off(self) -> None:
        """The connection or the other side has ended the call."""
        self.drop_unfinished()
        self.is_closed = self.says_no_more = True
        self.go_on()
        self.end()


def _size(data: bytes, at: int) -> int:
    """Return the bytes of the message that begins there, with its prefix."""
    return int.from_bytes(data[at + 1 : at + PREFIX_BYTES], "big") + PREFIX_BYTES


# One connection.

CONNECTION_WINDOW: Final = 16 << 20
"""The bytes that may arrive unread on all streams of a connection."""
ROOM_SHORT: Final = CONNECTION_WINDOW // 2
"""With less room than this left, all read bytes are reported at once."""
CREDIT_BYTES: Final = 1 << 20
"""Otherwise read bytes are reported in such portions: a quarter of a stream's window."""
FRAME_BYTES: Final = 64 << 10
"""The largest frame that is taken: few enough for a large message, small enough to copy."""
SENT_BYTES: Final = 256 << 10
"""The largest frame that is sent, so that answers to pings need not wait behind more."""
UNFINISHED_SECONDS: Final = 60.0
"""The time in which a message that has begun must be complete."""
LEAVE_SECONDS: Final = 1.0
"""The time for the other side to read the last frames."""
UNSENT_BYTES_MAX: Final = 4 << 20
"""Unread answers to control frames; above it the connection is cut."""
HEADERS_FRAMES_MAX: Final = 64
"""Frames of one call's headers."""
BOTHER_SECONDS: Final = 10.0
SETTINGS_MAX: Final = 1_000
"""Changes of settings in that time: each may concern every call."""


class ConnectionLimits(msgspec.Struct, frozen=True):
    """The limits of one side for messages of the other."""

    message_bytes_max: int = 4 << 20
    streams_max: int = 10_000
    """Calls at a time on one connection."""
    unfinished_bytes_max: int = 304 << 20
    """Bytes of unfinished messages that a server holds for all its callers: a few large messages.
    Windows bound only the complete ones."""


class Keepalive(msgspec.Struct, frozen=True):
    """The interval and the timeout of pings on a silent connection."""

    every_s: float
    timeout_s: float
    while_open: bool = True
    """False: only a connection that closes is asked, and the kernel looks after the others. A
    client's threads read the connection only while they wait for an answer."""


class UnfinishedMessages:
    """The messages of which only a part has arrived, on all connections of one server."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._held_bytes = 0
        self._held: dict[Stream, tuple[int, float]] = {}
        """Bytes, and the time at which the message began; the oldest message is the first."""
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, stream: Stream, size: int) -> None:
        """Record the bytes that a stream holds. Beyond the bound, the caller with the most loses
        its longest message."""
        loop = asyncio.get_running_loop()
        before, since = self._held.get(stream, (0, loop.time()))
        self._held[stream] = (size, since)
        self._held_bytes += size - before
        if self._held_bytes > self._bytes_max:
            self._refuse_largest()
        if self._timer is None:
            self._timer = loop.call_later(UNFINISHED_SECONDS, self._expire)

    def release(self, stream: Stream) -> None:
        """Forget a message that is complete or dropped."""
        size, _ = self._held.pop(stream, (0, 0.0))
        self._held_bytes -= size

    def _refuse_largest(self) -> None:
        of_callers: Counter[Connection] = Counter()
        for stream, (size, _) in self._held.items():
            of_callers[stream.connection] += size
        ((most, _),) = of_callers.most_common(1)
        longest = max(
            (stream for stream in self._held if stream.connection is most),
            key=lambda stream: self._held[stream][0],
        )
        self._end(longest, grpc.StatusCode.RESOURCE_EXHAUSTED, "too many large messages at once")

    def _expire(self) -> None:
        """End the calls whose message takes too long."""
        now, self._timer = asyncio.get_running_loop().time(), None
        late = [s for s, (_, since) in self._held.items() if now - since >= UNFINISHED_SECONDS]
        for stream in late:
            why = f"a message was not complete after {UNFINISHED_SECONDS:.0f} s"
            self._end(stream, grpc.StatusCode.DEADLINE_EXCEEDED, why)
        if self._held:
            oldest = min(since for _, since in self._held.values())
            wait_s = oldest + UNFINISHED_SECONDS - now
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._expire)

    def _end(self, stream: Stream, code: grpc.StatusCode, why: str) -> None:
        stream.drop_unfinished()
        stream.on_failure(code, why)


class RateLimit:
    """Limits frames that cost this side more than the other, in a period of time."""

    def __init__(self, what: str, most: int) -> None:
        self._what = what
        self._most = most
        self._count = 0
        self._since = 0.0

    def again(self, now: float) -> None:
        if now - self._since > BOTHER_SECONDS:
            self._count, self._since = 0, now
        self._count += 1
        if self._count > self._most:
            raise ProtocolError(Reason.ENHANCE_YOUR_CALM, self._what)


class Link(asyncio.Protocol):
    """A connection that is given up when the other side has vanished."""

    def __init__(self, keepalive: Keepalive) -> None:
        self.is_writable = True
        """Whether the kernel takes written bytes at once."""
        self.is_lost = False
        self.problem = ""
        """The reason for which the connection was lost."""
        self.put: Callable[[bytes], None] = _unheard
        """Gives bytes to the kernel: the transport's own method, while there is a connection."""
        self._loop = asyncio.get_running_loop()
        self._keepalive = keepalive
        self._transport: Any = None
        self._waiting: list[asyncio.Future[None]] = []
        self.made_at = 0.0
        self._heard_at = 0.0
        self._asked_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        # `pause_writing` is called as soon as anything waits. Behind TLS, 0 bytes would reach a
        # bound of 0.
        transport.set_write_buffer_limits(high=1)
        self.put = transport.write
        self.made_at = self._heard_at = self._loop.time()
        self._timer = self._loop.call_later(self._keepalive.every_s, self._look)

    def pause_writing(self) -> None:
        self.is_writable = False

    def resume_writing(self) -> None:
        self.is_writable = True

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost = True
        self.put = _unheard
        if self._timer is not None:
            self._timer.cancel()
        self._wake()

    def close(self, problem: str = "") -> None:
        """Close the connection after the written bytes have left."""
        self.problem = self.problem or problem
        if self._transport is not None:
            self._transport.close()

    async def gone(self) -> None:
        """Close the connection and wait for that, but only a short time for a side that does not
        read."""
        self.close()
        try:
            async with asyncio.timeout(LEAVE_SECONDS):
                while self._transport is not None and not self.is_lost:
                    await self.changed()
        except TimeoutError:
            self._cut_off("the last frames are not read")

    def _cut_off(self, problem: str) -> None:
        self.problem = self.problem or problem
        self._transport.abort()

    async def changed(self) -> None:
        """Wait until something has come, all has left, or the connection is lost."""
        waiter = self._loop.create_future()
        self._waiting.append(waiter)
        await waiter

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, []
        for waiter in waiting:
            if not waiter.done():
                waiter.set_result(None)

    def _look(self) -> None:
        """Ask a silent connection whether it lives; give up on one that did not answer."""
        keepalive, now = self._keepalive, self._loop.time()
        wait_s = self._heard_at + keepalive.every_s - now
        if self._asked_at > self._heard_at:
            self._cut_off(f"nothing was heard for {now - self._heard_at:.1f} s")
            return
        if wait_s <= 0:
            wait_s = keepalive.every_s
            # A closing connection waits for the other side to read the written bytes.
            if keepalive.while_open or self._transport.is_closing():
                self._asked_at, wait_s = now, keepalive.timeout_s
                self.put(http2.frame(http2.PING, 0, 0, b"are you?"))
        self._timer = self._loop.call_later(wait_s, self._look)


GREETING_SECONDS: Final = 10.0
"""The time for a new connection to send the preface of HTTP/2 and its settings."""
FILES_KEPT: Final = 256
"""Files that the process may open and that connections may not use up: the node's own work needs
them."""

Began = Callable[["Connection", int, Fields, bool], None]
"""Takes a new call: its number and its fields, and whether its messages have ended already."""


class Connection(Link):
    """A client's connection, with all its calls."""

    def __init__(
        self,
        bounds: ConnectionLimits,
        keepalive: Keepalive,
        began: Began,
        all_there_are: set[Connection],
        unfinished: UnfinishedMessages | None = None,
        *,
        is_trusted: bool = True,
    ) -> None:
        """The connection is in the set while it lasts. Those of one server share `unfinished`. An
        untrusted one keeps the small windows with which HTTP/2 begins, so the other side can fill
        no more than 64 KiB."""
        super().__init__(keepalive)
        self.bounds = bounds
        self.unfinished = unfinished or UnfinishedMessages(bounds.unfinished_bytes_max)
        self.is_trusted = is_trusted
        self.peer = ""
        """The caller's address as gRPC writes it."""
        self.streams: dict[int, Stream] = {}
        self.window = http2.WINDOW_USUAL
        """The bytes for which the other side has room, on all streams."""
        self.stream_window = http2.WINDOW_USUAL
        """And on each new one."""
        self.frame_bytes_max = http2.FRAME_BYTES_USUAL
        self._is_greeted = False
        """The other side has sent its settings: it speaks HTTP/2, and listens."""
        self._greeting_timer: asyncio.TimerHandle | None = None
        self._began = began
        self._others = all_there_are
        self._leaves = False
        self._last = 0
        """The number of the newest stream."""
        self._preface = http2.PREFACE
        """The part of the other side's first bytes that has not arrived yet."""
        self._rest = b""
        """The beginning of a frame."""
        self._headers: tuple[int, int, list[bytes]] | None = None
        """The beginning of a header block: its stream, its flags, its parts so far."""
        self._settings = RateLimit("settings change all the time", SETTINGS_MAX)
        # A client that cancels a full set of calls, again and again, makes this side work for
        # nothing.
        self._resets = RateLimit("calls are begun only to be cancelled", bounds.streams_max)
        self._unpacker = Unpacker()
        self._writers: OrderedDict[int, Stream] = OrderedDict()
        """Streams that wait for room on the connection, in order."""
        self._read_bytes = 0
        """Read bytes that were not reported yet."""
        self._room = CONNECTION_WINDOW if is_trusted else http2.WINDOW_USUAL
        """The bytes that the other side may still send, on all streams."""
        self.portion = CREDIT_BYTES
        """The read bytes after which they are reported."""

    # The transport.

    def connection_made(self, transport: Any) -> None:
        """Send the settings, start the timer for the greeting, and refuse the connection when files
        run out."""
        super().connection_made(transport)
        self.peer = _place(transport.get_extra_info("peername"))
        self._others.add(self)
        self._greeting_timer = self._loop.call_later(GREETING_SECONDS, self._greeting_is_late)
        told = {
            Setting.MAX_FRAME_SIZE: FRAME_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: LIST_BYTES_MAX,
            Setting.MAX_CONCURRENT_STREAMS: self.bounds.streams_max,
        }
        if self.is_trusted:
            told[Setting.INITIAL_WINDOW_SIZE] = STREAM_WINDOW
        self.put(http2.settings(told) + (_MORE_ROOM if self.is_trusted else b""))
        if _is_crowded(transport):
            strangers = (each for each in self._others if not each.is_trusted and each is not self)
            # Else strangers could keep everybody out by connections that say nothing.
            next(strangers, self)._cut_off("the process can't open many more files")

    def _greeting_is_late(self) -> None:
        if not self._is_greeted:
            self._cut_off("no greeting")

    def leave(self) -> None:
        """Take no more calls."""
        if not self.is_lost:
            self._leaves = True
            self.put(http2.goaway(self._last, Reason.NO_ERROR, "the server is about to stop"))

    def trust(self) -> None:
        """Give the other side the room for large messages: it has authenticated."""
        if self.is_trusted or self.is_lost:
            return
        self.is_trusted = True
        self._room += CONNECTION_WINDOW - http2.WINDOW_USUAL
        self.put(http2.settings({Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW}) + _MORE_ROOM)
        for stream in list(self.streams.values()):
            stream.report()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.pass_on()

    def connection_lost(self, error: Exception | None) -> None:
        self._others.discard(self)
        if self._greeting_timer is not None:
            self._greeting_timer.cancel()
        self.problem = self.problem or str(error or "the connection was closed by the other side")
        streams, self.streams = self.streams, {}
        super().connection_lost(error)
        for stream in streams.values():
            stream.break_off()
            stream.on_failure(grpc.StatusCode.UNAVAILABLE, self.problem)

    def queue(self, stream: Stream) -> None:
        """Let a stream go on when it is its turn."""
        self._writers[stream.number] = stream

    def pass_on(self) -> None:
        """Let the next one write, if there is room. One at a time: a byte of room may not wake
        thousands."""
        while self._writers and self.window > 0 and self.is_writable:
            if self._writers.popitem(last=False)[1].go_on():
                return

    # Receiving.

    def data_received(self, data: bytes) -> None:
        """Take frames apart, and process their content; an incomplete one waits for its rest."""
        self._heard_at = self._loop.time()
        if self._preface:
            data = self._without_preface(data)
        data, self._rest, at = self._rest + data, b"", 0
        try:
            while len(data) - at >= HEAD_BYTES:
                length = data[at] << 16 | data[at + 1] << 8 | data[at + 2]
                if length > FRAME_BYTES:
                    raise ProtocolError(Reason.FRAME_SIZE_ERROR, f"a frame of {length} bytes")
                end = at + HEAD_BYTES + length
                if end > len(data):
                    break
                kind, flags = data[at + 3], data[at + 4]
                number = int.from_bytes(data[at + 5 : at + 9], "big") & 0x7FFF_FFFF
                content = data[at + HEAD_BYTES : end]
                at = end
                if self._headers is not None and kind != http2.CONTINUATION:
                    raise ProtocolError(Reason.PROTOCOL_ERROR, "headers were interrupted")
                if kind != DATA:
                    self._other(kind, number, flags, content)
                    continue
                self._room -= length
                if self._room < ROOM_SHORT:
                    self._run_short()
                stream = self.streams.get(number)
                if stream is None or stream.is_read_out:
                    if number > self._last or not number % 2:
                        said = "data for a stream that was not opened"
                        raise ProtocolError(Reason.PROTOCOL_ERROR, said)
                    self.credit(0, length)
                    continue
                if flags & http2.PADDED:
                    content = http2.unpadded(flags, content)
                    self.credit(number, length - len(content))
                if content:
                    stream.take(content)
                if flags & http2.END_STREAM:
                    self._ended(stream)
            self._rest = data[at:]
        except ProtocolError as violation:
            self.problem = str(violation)
            self.put(http2.goaway(self._last, violation.reason, str(violation)))
            self._transport.close()
        if not self.is_writable and self._transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            self._cut_off("answers are not read")

    def _without_preface(self, data: bytes) -> bytes:
        """Check the first bytes of the other side, and return what follows them."""
        expected, said = self._preface[: len(data)], data[: len(self._preface)]
        if said != expected:
            self.close("that is not HTTP/2")
            return b""
        self._preface = self._preface[len(said) :]
        return data[len(said) :]

    def _ended(self, stream: Stream) -> None:
        if stream.is_torn:
            stream.on_failure(grpc.StatusCode.INTERNAL, "the last message is not whole")
            return
        stream.end()
        self.settle(stream)

    def settle(self, stream: Stream) -> None:
        if stream.is_read_out and stream.says_no_more:
            self.forget(stream)

    def forget(self, stream: Stream) -> None:
        stream.is_closed = True
        stream.drop_unfinished()
        self.streams.pop(stream.number, None)
        self._writers.pop(stream.number, None)
        self.credit(0, stream.taken_back())

    def credit(self, number: int, size: int) -> None:
        """Report read bytes, of a stream or of none: the other side may send as many again."""
        self._read_bytes += size
        frames = http2.window_update(number, size) if number and size else b""
        if self._read_bytes >= self.portion:
            frames += http2.window_update(0, self._read_bytes)
            self._room += self._read_bytes
            self._read_bytes = 0
            if self._room > ROOM_SHORT + CREDIT_BYTES:
                self.portion = CREDIT_BYTES
        if frames:
            self.put(frames)

    def _run_short(self) -> None:
        """Report the bytes of all streams: each may have too few to report, while together they
        hold the room that any of them needs to go on."""
        if self._room < 0:
            raise ProtocolError(Reason.FLOW_CONTROL_ERROR, "more was sent than there was room for")
        if self.portion == CREDIT_BYTES:
            for stream in list(self.streams.values()):
                stream.report()
            self.portion = 1
            self.credit(0, 0)

    def _other(self, kind: int, number: int, flags: int, content: bytes) -> None:
        if len(content) != http2.LENGTHS.get(kind, len(content)):
            raise ProtocolError(Reason.FRAME_SIZE_ERROR, "a frame is too short, or too long")
        if kind == http2.WINDOW_UPDATE:
            self._more_room(number, http2.number_in(content) & 0x7FFF_FFFF)
        elif kind == http2.HEADERS:
            self._block(number, flags, [http2.unpadded(flags, content)])
        elif kind == http2.CONTINUATION:
            if self._headers is None or self._headers[0] != number:
                raise ProtocolError(Reason.PROTOCOL_ERROR, "headers go on that did not begin")
            _, first, begun = self._headers
            self._block(number, first | flags & http2.END_HEADERS, [*begun, content])
        elif kind == http2.PING and not flags & http2.ACK:
            self.put(http2.frame(http2.PING, http2.ACK, 0, content))
        elif kind == http2.SETTINGS and not flags & http2.ACK:
            self._agree(http2.settings_in(content))
        elif kind == http2.RST_STREAM:
            self._reset_by_other(number, http2.number_in(content))
        elif kind == http2.PUSH_PROMISE:
            raise ProtocolError(Reason.PROTOCOL_ERROR, "a push, which was switched off")

    def _more_room(self, number: int, more: int) -> None:
        if not more:
            raise ProtocolError(Reason.PROTOCOL_ERROR, "a window update of 0 bytes")
        if number == 0:
            self.window += more
            if self.window > http2.WINDOW_MAX:
                raise ProtocolError(Reason.FLOW_CONTROL_ERROR, "more room than there can be")
            self.pass_on()
        elif (stream := self.streams.get(number)) is not None:
            stream.widen(more)

    def _agree(self, settings: dict[int, int]) -> None:
        self._settings.again(self._heard_at)
        for name, value in settings.items():
            if name == Setting.INITIAL_WINDOW_SIZE:
                for stream in self.streams.values():
                    stream.widen(value - self.stream_window)
                self.stream_window = value
            elif name == Setting.MAX_FRAME_SIZE:
                self.frame_bytes_max = min(value, SENT_BYTES)
        self._is_greeted = True
        self.put(http2.frame(http2.SETTINGS, http2.ACK, 0))

    def _block(self, number: int, flags: int, parts: list[bytes]) -> None:
        """Process headers, or keep an incomplete block."""
        if len(parts) > HEADERS_FRAMES_MAX or sum(map(len, parts)) > LIST_BYTES_MAX:
            raise ProtocolError(Reason.ENHANCE_YOUR_CALM, "headers without end")
        if not flags & http2.END_HEADERS:
            self._headers = (number, flags, parts)
            return
        self._headers = None
        fields = self._unpacker.fields(b"".join(parts))
        self._fields(number, fields, ends=bool(flags & http2.END_STREAM))

    def _fields(self, number: int, fields: Fields, *, ends: bool) -> None:
        """Begin a call, or end one's messages."""
        stream = self.streams.get(number)
        if number > self._last and number % 2:
            self._last = number
            if self._leaves or len(self.streams) >= self.bounds.streams_max:
                self.put(http2.reset(number, Reason.REFUSED_STREAM))
                return
            self._began(self, number, fields, ends)
        elif stream is not None and ends:
            self._ended(stream)
        elif stream is not None or number > self._last or not number % 2:
            raise ProtocolError(
                Reason.PROTOCOL_ERROR, "headers for a call that has ended or can't begin"
            )

    # Ends of streams.

    def reset(self, stream: Stream, reason: Reason) -> None:
        """End a call without a status."""
        if not stream.is_closed:
            stream.break_off()
            self.forget(stream)
            self.put(http2.reset(stream.number, reason))

    def _reset_by_other(self, number: int, reason: int) -> None:
        stream = self.streams.get(number)
        if stream is not None:
            self._resets.again(self._heard_at)
            stream.break_off()
            self.forget(stream)
            code, details = http2.reset_status(reason)
            stream.on_failure(STATUS_OF[code], details)


_MORE_ROOM: Final = http2.window_update(0, CONNECTION_WINDOW - http2.WINDOW_USUAL)


def _unheard(_: bytes) -> None:
    """Drop bytes for a lost connection, whose calls have failed already."""


def _is_crowded(transport: Any) -> bool:
    """Return whether open files run out: a new one gets the lowest free number."""
    opened = transport.get_extra_info("socket")
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if opened is None or most == resource.RLIM_INFINITY:
        return False
    return bool(opened.fileno() >= most - min(FILES_KEPT, most // 2))


def _place(peername: Any) -> str:
    if not isinstance(peername, tuple):
        return f"unix:{peername or ''}"
    host, port = peername[:2]
    return f"ipv6:{quote(f'[{host}]')}:{port}" if ":" in host else f"ipv4:{host}:{port}"
