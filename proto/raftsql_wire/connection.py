"""The connections of a server, and the messages of their calls in both directions.

A message that fits into one frame and into the flow-control windows is written in one step, without
waiting. A received message waits here until it is read; meanwhile the client gets no window update.
So everything that a client can make the server keep is bounded: headers, unread messages, streams,
and answers to its pings.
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
    ErrorCode,
    Fields,
    ProtocolError,
    Setting,
    Unpacker,
)

STATUS_OF: Final = {code.value[0]: code for code in grpc.StatusCode}

# One stream.

STREAM_WINDOW: Final = 4 << 20
"""The bytes that may arrive unread on one stream: enough to fill a link to another continent."""

OnFailure = Callable[[grpc.StatusCode, str], None]
Taker = Callable[[bytes], Awaitable[None] | None]
"""Takes a message, and may return an awaitable that must end before the next one."""


class Inbox:
    """The received messages of a call, in their order, for one reader."""

    __slots__ = ("_messages", "_reader", "_taker", "is_receive_closed")

    def __init__(self) -> None:
        self.is_receive_closed = False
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
        self.is_receive_closed = True
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    async def read(self) -> bytes | None:
        """Return the next message, or None at the end."""
        while not self._messages:
            if self.is_receive_closed:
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
            elif self.is_receive_closed:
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
        "_partial", "_uncredited", "_writer", "connection", "deferred", "id", "is_closed",
        "is_send_closed", "is_writing", "on_failure", "window",
    )  # fmt: skip

    def __init__(self, connection: Connection, stream_id: int, on_failure: OnFailure) -> None:
        super().__init__()
        self.id = stream_id
        self.window = connection.stream_window
        """The send window."""
        self.deferred = b""
        """Frames that leave together with the next one."""
        self.on_failure = on_failure
        self.is_send_closed = False
        """This side has ended its messages."""
        self.is_closed = False
        self.connection = connection
        self._partial = bytearray()
        """The beginning of a message."""
        self._uncredited = 0
        """Received bytes that no window update has covered yet."""
        self.is_writing = False
        """A message is leaving in parts."""
        self._writer: asyncio.Future[None] | None = None
        """The future that the rest of that message waits for."""

    # Receiving.

    def take(self, data: bytes) -> None:
        size = len(data)
        self._uncredited += size
        if self._uncredited > STREAM_WINDOW:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "the window was exceeded")
        if (
            not self._partial
            and size >= PREFIX_BYTES
            and not data[0]
            and int.from_bytes(data[1:PREFIX_BYTES], "big") + PREFIX_BYTES == size
        ):
            self._messages.append(data[PREFIX_BYTES:])
        else:
            self._assemble(data)
        self.deliver()
        if self._uncredited >= self.connection.credit_bytes and (
            self._reader is not None or not self._messages
        ):
            self._credit()

    def _assemble(self, data: bytes) -> None:
        """Add to the partial message, and queue the messages that are complete then."""
        connection, waiting = self.connection, len(self._messages)
        self._partial += data
        limit = connection.limits.message_bytes_max
        failure = http2.move_messages(self._partial, self._messages, limit)
        if failure is not None:
            self.on_failure(STATUS_OF[failure[0]], failure[1])
            return
        if len(self._messages) > waiting:  # The next message has its own time to arrive.
            connection.unfinished.release(self)
        if self._partial:
            connection.unfinished.hold(self, len(self._partial))

    def drop_unfinished(self) -> None:
        self.connection.unfinished.release(self)
        self._partial.clear()

    @property
    def has_partial(self) -> bool:
        """Whether a message has arrived only in part."""
        return bool(self._partial)

    def _credit(self) -> None:
        if self._partial and not self.connection.is_trusted:
            return  # An unauthenticated client gets no window update before a message is complete.
        self.connection.credit(0 if self.is_receive_closed else self.id, self.take_uncredited())

    def credit_now(self) -> None:
        """Credit the bytes read, however few."""
        if self._uncredited and not self._messages:
            self._credit()

    def take_uncredited(self) -> int:
        """Return the number of uncredited bytes, which count as credited from now on."""
        size, self._uncredited = self._uncredited, 0
        return size

    def all_read(self) -> None:
        if self._uncredited >= self.connection.credit_bytes:
            self._credit()

    # Sending.

    def offer(self, message: bytes, *, defer: bool = False) -> bool:
        """Send a message now if it fits into the windows; return whether it left. With `defer` it
        leaves together with the next frames."""
        connection, size = self.connection, len(message) + PREFIX_BYTES
        if (
            size > self.window
            or size > connection.window
            or size > connection.frame_bytes_max
            or not connection.is_writable
            or self.is_writing
            or self.is_send_closed
        ):
            return False
        self.window -= size
        connection.window -= size
        head = MESSAGE_HEAD.pack(size >> 8, size & 0xFF, DATA, 0, self.id, 0, len(message))
        frames, self.deferred = self.deferred + head + message, b""
        if defer:
            self.deferred = frames
        else:
            connection.put(frames)
        return True

    async def write(self, message: bytes) -> None:
        """Send a message; wait only while a window is full."""
        if self.offer(message):
            return
        if self.is_send_closed:
            raise asyncio.InvalidStateError("the call has ended")
        assert not self.is_writing, "one writes at a time"
        self.is_writing = True
        try:
            await self._write_in_parts(message)
        finally:
            self.is_writing = False
            self.connection.wake_next_writer()

    async def _write_in_parts(self, message: bytes) -> None:
        connection = self.connection
        self.flush()
        rest = memoryview(b"\0" + len(message).to_bytes(PREFIX_BYTES - 1, "big") + message)
        total = len(rest)
        try:
            while rest:
                size_max = min(self.window, connection.window, connection.frame_bytes_max)
                if size_max <= 0 or not connection.is_writable:
                    await self._wait_for_window()
                    continue
                part, rest = rest[:size_max], rest[size_max:]
                self.window -= len(part)
                connection.window -= len(part)
                connection.put(http2.frame(http2.DATA, 0, self.id, bytes(part)))
                connection.wake_next_writer()
        except asyncio.CancelledError:
            if len(rest) < total:
                # Half a message can't be taken back, and nothing could follow it.
                connection.reset(self, ErrorCode.CANCEL)
            raise

    async def _wait_for_window(self) -> None:
        """Wait until more of a message may leave."""
        if self.window > 0:
            self.connection.queue(self)
        else:
            self.connection.wake_next_writer()  # It may have been this one's turn.
        self._writer = asyncio.get_running_loop().create_future()
        try:
            await self._writer
        finally:
            self._writer = None
        if self.is_send_closed:
            raise asyncio.InvalidStateError("the call has ended")

    def wake_writer(self) -> bool:
        """Wake a waiting writer, for a window update or the end of the call; return whether there
        was one."""
        if self._writer is None or self._writer.done():
            return False
        self._writer.set_result(None)
        return True

    def grow_window(self, more: int) -> None:
        had_none = self.window <= 0
        self.window += more
        if self.window > http2.WINDOW_MAX:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
        if had_none and self.window > 0:
            self.wake_writer()

    def flush(self) -> None:
        """Send the frames that would leave with the next message."""
        if self.deferred and not self.connection.is_lost:
            deferred, self.deferred = self.deferred, b""
            self.connection.put(deferred)

    def finish(self, frames: bytes) -> None:
        """End this side of the call with these frames."""
        if self.is_send_closed:
            return
        self.is_send_closed = True
        self.wake_writer()
        deferred, self.deferred = self.deferred, b""
        self.connection.put(deferred + frames)
        self.connection.forget_if_closed(self)

    def abort(self) -> None:
        """End the call in both directions, without a status."""
        self.drop_unfinished()
        self.is_closed = self.is_send_closed = True
        self.wake_writer()
        self.end()


# One connection.

CONNECTION_WINDOW: Final = 16 << 20
"""The bytes that may arrive unread on all streams of a connection."""
WINDOW_LOW: Final = CONNECTION_WINDOW // 2
"""With less of the receive window left, all read bytes are credited at once."""
CREDIT_BYTES: Final = 1 << 20
"""Otherwise read bytes are credited in such portions: a quarter of a stream's window."""
FRAME_BYTES: Final = 64 << 10
"""The largest frame that is taken: few enough for a large message, small enough to copy."""
SENT_FRAME_BYTES_MAX: Final = 256 << 10
"""The largest frame that is sent, so that answers to pings need not wait behind more."""
UNFINISHED_SECONDS: Final = 60.0
"""The time in which a message that has begun must be complete."""
CLOSE_SECONDS: Final = 1.0
"""The time for the other side to read the last frames."""
UNSENT_BYTES_MAX: Final = 4 << 20
"""Unread answers to control frames; above it the connection is cut."""
HEADERS_FRAMES_MAX: Final = 64
"""Frames of one call's headers."""
RATE_SECONDS: Final = 10.0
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
    """False: only a closing connection is pinged, and TCP keepalive watches the others. A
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
        ((largest, _),) = of_callers.most_common(1)
        longest = max(
            (stream for stream in self._held if stream.connection is largest),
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

    def __init__(self, what: str, limit: int) -> None:
        self._what = what
        self._limit = limit
        self._count = 0
        self._since = 0.0

    def count(self, now: float) -> None:
        if now - self._since > RATE_SECONDS:
            self._count, self._since = 0, now
        self._count += 1
        if self._count > self._limit:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, self._what)


class KeepaliveProtocol(asyncio.Protocol):
    """A connection that pings a silent other side, and is aborted when that has vanished."""

    def __init__(self, keepalive: Keepalive) -> None:
        self.is_writable = True
        """Whether the kernel takes written bytes at once."""
        self.is_lost = False
        self.problem = ""
        """The reason for which the connection was lost."""
        self.put: Callable[[bytes], None] = _discard
        """Gives bytes to the kernel: the transport's own method, while there is a connection."""
        self._loop = asyncio.get_running_loop()
        self._keepalive = keepalive
        self._transport: Any = None
        self._waiting: list[asyncio.Future[None]] = []
        self.made_at = 0.0
        self._heard_at = 0.0
        self._pinged_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        # `pause_writing` is called as soon as anything waits. Behind TLS, 0 bytes would reach a
        # bound of 0.
        transport.set_write_buffer_limits(high=1)
        self.put = transport.write
        self.made_at = self._heard_at = self._loop.time()
        self._timer = self._loop.call_later(self._keepalive.every_s, self._check_alive)

    def pause_writing(self) -> None:
        self.is_writable = False

    def resume_writing(self) -> None:
        self.is_writable = True

    def connection_lost(self, error: Exception | None) -> None:
        self.is_lost = True
        self.put = _discard
        if self._timer is not None:
            self._timer.cancel()
        self._wake()

    def close(self, problem: str = "") -> None:
        """Close the connection after the written bytes have left."""
        self.problem = self.problem or problem
        if self._transport is not None:
            self._transport.close()

    async def wait_closed(self) -> None:
        """Close the connection and wait for that, but only a short time for a side that does not
        read."""
        self.close()
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                while self._transport is not None and not self.is_lost:
                    await self.changed()
        except TimeoutError:
            self._abort("the last frames are not read")

    def _abort(self, problem: str) -> None:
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

    def _check_alive(self) -> None:
        """Ping a silent connection; abort one that did not answer."""
        keepalive, now = self._keepalive, self._loop.time()
        wait_s = self._heard_at + keepalive.every_s - now
        if self._pinged_at > self._heard_at:
            self._abort(f"nothing was heard for {now - self._heard_at:.1f} s")
            return
        if wait_s <= 0:
            wait_s = keepalive.every_s
            # A closing connection waits for the other side to read the written bytes.
            if keepalive.while_open or self._transport.is_closing():
                self._pinged_at, wait_s = now, keepalive.timeout_s
                self.put(http2.frame(http2.PING, 0, 0, b"are you?"))
        self._timer = self._loop.call_later(wait_s, self._check_alive)


PREFACE_SECONDS: Final = 10.0
"""The time for a new connection to send the preface of HTTP/2 and its settings."""
FILES_KEPT: Final = 256
"""Files that the process may open and that connections may not use up: the node's own work needs
them."""

OnCall = Callable[["Connection", int, Fields, bool], None]
"""Takes a new call: its stream's id and its fields, and whether its messages have ended already."""


class Connection(KeepaliveProtocol):
    """A client's connection, with all its calls."""

    def __init__(
        self,
        limits: ConnectionLimits,
        keepalive: Keepalive,
        on_call: OnCall,
        connections: set[Connection],
        unfinished: UnfinishedMessages,
        *,
        is_trusted: bool,
    ) -> None:
        """The connection is in the set while it lasts. Those of one server share `unfinished`. An
        untrusted one keeps the small windows with which HTTP/2 begins, so the other side can fill
        no more than 64 KiB."""
        super().__init__(keepalive)
        self.limits = limits
        self.unfinished = unfinished
        self.is_trusted = is_trusted
        self.peer = ""
        """The caller's address as gRPC writes it."""
        self.streams: dict[int, Stream] = {}
        self.window = http2.WINDOW_DEFAULT
        """The send window of the connection."""
        self.stream_window = http2.WINDOW_DEFAULT
        """The send window of each new stream."""
        self.frame_bytes_max = http2.FRAME_BYTES_DEFAULT
        self._has_settings = False
        """The other side has sent its settings: it speaks HTTP/2, and listens."""
        self._preface_timer: asyncio.TimerHandle | None = None
        self._on_call = on_call
        self._connections = connections
        self._goes_away = False
        self._last = 0
        """The id of the newest stream."""
        self._preface = http2.PREFACE
        """The part of the other side's first bytes that has not arrived yet."""
        self._rest = b""
        """The beginning of a frame."""
        self._headers: tuple[int, int, list[bytes]] | None = None
        """The beginning of a header block: its stream, its flags, its parts so far."""
        self._settings = RateLimit("settings change all the time", SETTINGS_MAX)
        # A client that cancels a full set of calls, again and again, makes this side work for
        # nothing.
        self._resets = RateLimit("calls are begun only to be cancelled", limits.streams_max)
        self._unpacker = Unpacker()
        self._writers: OrderedDict[int, Stream] = OrderedDict()
        """Streams that wait for the connection's window, in order."""
        self._read_bytes = 0
        """Read bytes that were not credited yet."""
        self._receive_window = CONNECTION_WINDOW if is_trusted else http2.WINDOW_DEFAULT
        """The bytes that the other side may still send, on all streams."""
        self.credit_bytes = CREDIT_BYTES
        """The read bytes after which they are credited."""

    # The transport.

    def connection_made(self, transport: Any) -> None:
        """Send the settings, start the timer for the preface, and refuse the connection when files
        run out."""
        super().connection_made(transport)
        self.peer = _peer_of(transport.get_extra_info("peername"))
        self._connections.add(self)
        self._preface_timer = self._loop.call_later(PREFACE_SECONDS, self._preface_is_late)
        settings = {
            Setting.MAX_FRAME_SIZE: FRAME_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: LIST_BYTES_MAX,
            Setting.MAX_CONCURRENT_STREAMS: self.limits.streams_max,
        }
        if self.is_trusted:
            settings[Setting.INITIAL_WINDOW_SIZE] = STREAM_WINDOW
        self.put(http2.settings(settings) + (_WIDE_WINDOW if self.is_trusted else b""))
        if _is_crowded(transport):
            untrusted = (
                each for each in self._connections if not each.is_trusted and each is not self
            )
            # Else silent connections without authentication could keep all clients out.
            next(untrusted, self)._abort("the process can't open many more files")

    def _preface_is_late(self) -> None:
        if not self._has_settings:
            self._abort("no preface")

    def go_away(self) -> None:
        """Take no more calls."""
        if not self.is_lost:
            self._goes_away = True
            self.put(http2.goaway(self._last, ErrorCode.NO_ERROR, "the server is about to stop"))

    def trust(self) -> None:
        """Open the windows for large messages: the client has authenticated."""
        if self.is_trusted or self.is_lost:
            return
        self.is_trusted = True
        self._receive_window += CONNECTION_WINDOW - http2.WINDOW_DEFAULT
        self.put(http2.settings({Setting.INITIAL_WINDOW_SIZE: STREAM_WINDOW}) + _WIDE_WINDOW)
        for stream in list(self.streams.values()):
            stream.credit_now()

    def resume_writing(self) -> None:
        super().resume_writing()
        self.wake_next_writer()

    def connection_lost(self, error: Exception | None) -> None:
        self._connections.discard(self)
        if self._preface_timer is not None:
            self._preface_timer.cancel()
        self.problem = self.problem or str(error or "the connection was closed by the other side")
        streams, self.streams = self.streams, {}
        super().connection_lost(error)
        for stream in streams.values():
            stream.abort()
            stream.on_failure(grpc.StatusCode.UNAVAILABLE, self.problem)

    def queue(self, stream: Stream) -> None:
        """Let a stream wait for the connection's window."""
        self._writers[stream.id] = stream

    def wake_next_writer(self) -> None:
        """Wake the next stream that can write. One at a time: an update of one byte must not wake
        thousands."""
        while self._writers and self.window > 0 and self.is_writable:
            if self._writers.popitem(last=False)[1].wake_writer():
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
                    raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes")
                end = at + HEAD_BYTES + length
                if end > len(data):
                    break
                kind, flags = data[at + 3], data[at + 4]
                stream_id = int.from_bytes(data[at + 5 : at + 9], "big") & 0x7FFF_FFFF
                content = data[at + HEAD_BYTES : end]
                at = end
                if self._headers is not None and kind != http2.CONTINUATION:
                    raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "headers were interrupted")
                if kind != DATA:
                    self._control(kind, stream_id, flags, content)
                    continue
                self._receive_window -= length
                if self._receive_window < WINDOW_LOW:
                    self._credit_all()
                stream = self.streams.get(stream_id)
                if stream is None or stream.is_receive_closed:
                    if stream_id > self._last or not stream_id % 2:
                        text = "data for a stream that was not opened"
                        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, text)
                    self.credit(0, length)
                    continue
                if flags & http2.PADDED:
                    content = http2.unpadded(flags, content)
                    self.credit(stream_id, length - len(content))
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
            self._abort("answers are not read")

    def _without_preface(self, data: bytes) -> bytes:
        """Check the first bytes of the other side, and return what follows them."""
        expected, text = self._preface[: len(data)], data[: len(self._preface)]
        if text != expected:
            self.close("that is not HTTP/2")
            return b""
        self._preface = self._preface[len(text) :]
        return data[len(text) :]

    def _ended(self, stream: Stream) -> None:
        if stream.has_partial:
            stream.on_failure(grpc.StatusCode.INTERNAL, "the last message is not whole")
            return
        stream.end()
        self.forget_if_closed(stream)

    def forget_if_closed(self, stream: Stream) -> None:
        if stream.is_receive_closed and stream.is_send_closed:
            self.forget(stream)

    def forget(self, stream: Stream) -> None:
        stream.is_closed = True
        stream.drop_unfinished()
        self.streams.pop(stream.id, None)
        self._writers.pop(stream.id, None)
        self.credit(0, stream.take_uncredited())

    def credit(self, stream_id: int, size: int) -> None:
        """Send window updates for read bytes, of a stream or (0) of the connection alone."""
        self._read_bytes += size
        frames = http2.window_update(stream_id, size) if stream_id and size else b""
        if self._read_bytes >= self.credit_bytes:
            frames += http2.window_update(0, self._read_bytes)
            self._receive_window += self._read_bytes
            self._read_bytes = 0
            if self._receive_window > WINDOW_LOW + CREDIT_BYTES:
                self.credit_bytes = CREDIT_BYTES
        if frames:
            self.put(frames)

    def _credit_all(self) -> None:
        """Credit the bytes of all streams: each may have too few for an update, while together they
        hold the window that any of them needs."""
        if self._receive_window < 0:
            raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "the window was exceeded")
        if self.credit_bytes == CREDIT_BYTES:
            for stream in list(self.streams.values()):
                stream.credit_now()
            self.credit_bytes = 1
            self.credit(0, 0)

    def _control(self, kind: int, stream_id: int, flags: int, content: bytes) -> None:
        if len(content) != http2.LENGTHS.get(kind, len(content)):
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too short, or too long")
        if kind == http2.WINDOW_UPDATE:
            self._window_update(stream_id, http2.number_in(content) & 0x7FFF_FFFF)
        elif kind == http2.HEADERS:
            self._header_block(stream_id, flags, [http2.unpadded(flags, content)])
        elif kind == http2.CONTINUATION:
            if self._headers is None or self._headers[0] != stream_id:
                raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "headers go on that did not begin")
            _, first, begun = self._headers
            self._header_block(stream_id, first | flags & http2.END_HEADERS, [*begun, content])
        elif kind == http2.PING and not flags & http2.ACK:
            self.put(http2.frame(http2.PING, http2.ACK, 0, content))
        elif kind == http2.SETTINGS and not flags & http2.ACK:
            self._apply_settings(http2.settings_in(content))
        elif kind == http2.RST_STREAM:
            self._reset_by_other(stream_id, http2.number_in(content))
        elif kind == http2.PUSH_PROMISE:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "a push, which was switched off")

    def _window_update(self, stream_id: int, more: int) -> None:
        if not more:
            raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "a window update of 0 bytes")
        if stream_id == 0:
            self.window += more
            if self.window > http2.WINDOW_MAX:
                raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
            self.wake_next_writer()
        elif (stream := self.streams.get(stream_id)) is not None:
            stream.grow_window(more)

    def _apply_settings(self, settings: dict[int, int]) -> None:
        self._settings.count(self._heard_at)
        for name, value in settings.items():
            if name == Setting.INITIAL_WINDOW_SIZE:
                for stream in self.streams.values():
                    stream.grow_window(value - self.stream_window)
                self.stream_window = value
            elif name == Setting.MAX_FRAME_SIZE:
                self.frame_bytes_max = min(value, SENT_FRAME_BYTES_MAX)
        self._has_settings = True
        self.put(http2.frame(http2.SETTINGS, http2.ACK, 0))

    def _header_block(self, stream_id: int, flags: int, parts: list[bytes]) -> None:
        """Process headers, or keep an incomplete block."""
        if len(parts) > HEADERS_FRAMES_MAX or sum(map(len, parts)) > LIST_BYTES_MAX:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "the headers are too long")
        if not flags & http2.END_HEADERS:
            self._headers = (stream_id, flags, parts)
            return
        self._headers = None
        fields = self._unpacker.fields(b"".join(parts))
        self._fields(stream_id, fields, ends=bool(flags & http2.END_STREAM))

    def _fields(self, stream_id: int, fields: Fields, *, ends: bool) -> None:
        """Begin a call, or end one's messages."""
        stream = self.streams.get(stream_id)
        if stream_id > self._last and stream_id % 2:
            self._last = stream_id
            if self._goes_away or len(self.streams) >= self.limits.streams_max:
                self.put(http2.reset(stream_id, ErrorCode.REFUSED_STREAM))
                return
            self._on_call(self, stream_id, fields, ends)
        elif stream is not None and ends:
            self._ended(stream)
        elif stream is not None or stream_id > self._last or not stream_id % 2:
            raise ProtocolError(
                ErrorCode.PROTOCOL_ERROR, "headers for a call that has ended or can't begin"
            )

    # Ends of streams.

    def reset(self, stream: Stream, reason: ErrorCode) -> None:
        """End a call without a status."""
        if not stream.is_closed:
            stream.abort()
            self.forget(stream)
            self.put(http2.reset(stream.id, reason))

    def _reset_by_other(self, stream_id: int, reason: int) -> None:
        stream = self.streams.get(stream_id)
        if stream is not None:
            self._resets.count(self._heard_at)
            stream.abort()
            self.forget(stream)
            code, details = http2.reset_status(reason)
            stream.on_failure(STATUS_OF[code], details)


_WIDE_WINDOW: Final = http2.window_update(0, CONNECTION_WINDOW - http2.WINDOW_DEFAULT)


def _discard(_: bytes) -> None:
    """Drop bytes for a lost connection, whose calls have failed already."""


def _is_crowded(transport: Any) -> bool:
    """Return whether open files run out: a new one gets the lowest free number."""
    opened = transport.get_extra_info("socket")
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if opened is None or limit == resource.RLIM_INFINITY:
        return False
    return bool(opened.fileno() >= limit - min(FILES_KEPT, limit // 2))


def _peer_of(peername: Any) -> str:
    if not isinstance(peername, tuple):
        return f"unix:{peername or ''}"
    host, port = peername[:2]
    return f"ipv6:{quote(f'[{host}]')}:{port}" if ":" in host else f"ipv4:{host}:{port}"
