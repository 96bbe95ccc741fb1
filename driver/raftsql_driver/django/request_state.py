"""Returns an HTTP request to its initial state, so that a view can run again.

A request's body can be read only once, and a view may close or move the files that were parsed from
it. Nothing that was derived from the body is therefore reused. Instead, the raw body is recorded as
it is read, and each attempt parses it again.
"""

import io
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Any, Final

from django.conf import settings
from django.http import HttpRequest

_INPUT: Final = "wsgi.input"
"""The key of the server's stream in `META`. Views read it if a request has no Content-Length."""


class RequestState:
    """The state of a request before its first attempt."""

    def __init__(self, request: HttpRequest) -> None:
        """Save the state of `request`, and start to record its body."""
        self._request = request
        self._streams: list[_RecordedStream | _SeekableStream] = []
        for owner, name in ((request.__dict__, "_stream"), (request.META, _INPUT)):
            if (source := owner.get(name)) is not None:
                is_seekable = hasattr(source, "seekable") and source.seekable()
                stream = _SeekableStream(source) if is_seekable else _RecordedStream(source)
                owner[name] = stream
                self._streams.append(stream)
        # Django closes a request last of all. Error reports and streaming responses read it before.
        self._close_request, request.close = request.close, self._close
        self._attributes, self._meta = dict(request.__dict__), dict(request.META)

    def obstacle(self) -> str | None:
        """Return the reason why the same request can't be presented again, or None if it can."""
        if "session" in self._attributes:  # An attempt may have changed it, or `request.user`.
            return "an earlier middleware has attached the session; list RetryMiddleware first"
        if self._attributes.get("_files"):
            return "an earlier middleware has read the uploads; list RetryMiddleware first"
        return next(filter(None, (stream.problem for stream in self._streams)), None)

    def restore(self) -> None:
        """Restore the request. There must be no `obstacle`."""
        for stream in self._streams:
            stream.rewind()
        request = self._request
        HttpRequest.close(request)  # This closes the last attempt's uploads.
        request.__dict__.clear()
        request.__dict__.update(self._attributes)
        request.META.clear()
        request.META.update(self._meta)

    def _close(self) -> None:
        for stream in self._streams:
            stream.discard()
        self._request.__dict__.pop("close", None)  # This breaks the reference cycle.
        self._close_request()


class _RecordedStream(io.IOBase):
    """A stream that keeps a copy of what it reads from `source`.

    It never reads ahead, because a server's stream may block at the end of the body.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        self._copy = SpooledTemporaryFile(  # noqa: SIM115 - `discard` closes it
            settings.FILE_UPLOAD_MAX_MEMORY_SIZE or 1, dir=settings.FILE_UPLOAD_TEMP_DIR
        )
        self._size = self._position = 0
        self.problem: str | None = None
        """The reason why the copy is incomplete."""

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1, /) -> bytes:
        return self._read("read", size)

    def readline(self, size: int | None = -1, /) -> bytes:
        return self._read("readline", size)

    def _read(self, method: str, size: int | None) -> bytes:
        """Call `method` of the copy, and then of the source if the copy has too few bytes."""
        size, old = -1 if size is None else size, b""
        if self._position < self._size:
            old = getattr(self._copy, method)(size)
            self._position += len(old)
            if len(old) == size or (method == "readline" and old.endswith(b"\n")):
                return old
        try:
            read = getattr(self._source, method)
            new: bytes = read() if size < 0 else read(size - len(old))
        except Exception as error:  # The source may have consumed some bytes.
            self.problem = f"cannot read the body: {error}"
            raise
        if not (self.problem or self._copy.closed):
            try:
                self._copy.write(new)
                self._copy.flush()
            except OSError as error:  # Only a retry needs the copy.
                self.problem = f"cannot record the body: {error}"
        self._size = self._position = self._size + len(new)
        return old + new

    def close(self) -> None:
        """Stay open for the next attempt. Django calls this method when it has read the body."""

    def rewind(self) -> None:
        self._position = self._copy.seek(0)

    def discard(self) -> None:
        with suppress(OSError):  # If a write has failed, closing tries it again.
            self._copy.close()


class _SeekableStream:
    """A stream that needs no copy, such as the file in which Django stores an ASGI request.

    It stays seekable, because Django uses that to enforce its limits on the size of a body.
    """

    problem = None

    def __init__(self, source: Any) -> None:
        self._source, self._start = source, source.tell()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._source, name)

    def __iter__(self) -> Any:
        return iter(self._source.readline, b"")

    def close(self) -> None:
        """Stay open for the next attempt. The source's owner closes it."""

    def rewind(self) -> None:
        self._source.seek(self._start)

    def discard(self) -> None:
        """Do nothing, because there is no copy."""
