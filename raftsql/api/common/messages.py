"""HTTP requests and responses, shared by SQL over HTTP and the console.

For requests, this module checks the origin and the host and limits the size of the body. Responses
are sent with backpressure, only as fast as the client reads them. If the client of a streamed
response disconnects, the work that produces the response is canceled.
"""

import asyncio
import base64
import ipaddress
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import aclosing
from functools import cache, lru_cache
from types import NoneType
from typing import Any, Final

import msgspec
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raftsql.api.common.errors import HttpError, bad_request
from raftsql.api.host import Host

Headers = Mapping[bytes, bytes]
Parameters = list[Any] | dict[str, Any] | None

BODY_SECONDS: Final = 30.0
"""Maximum time to receive a request body, so that slow clients cannot use up all connections."""
RESPONSE_CHUNK_BYTES: Final = 64 << 10
"""The size of each chunk of a response. The next chunk is sent only after the client has read the
previous chunk."""
GRACE_SECONDS: Final = 0.5
"""The time that a streamed response has to finish after its session ends or the node stops."""
MAX_JSON_VALUES: Final = 500_000
"""Maximum number of JSON values in a request body. The number is limited because decoding blocks
the event loop."""

# Requests.


def client_address(scope: Scope) -> str:
    """Return the client's address in gRPC's peer format, such as ipv4:127.0.0.1:50000."""
    if scope.get("client") is None:
        return "unknown"
    server, port = scope["client"]
    return f"ipv6:[{server}]:{port}" if ":" in server else f"ipv4:{server}:{port}"


def is_cross_site(scope: Scope, headers: Headers) -> bool:
    """Return whether a browser sent this request on behalf of a page from another origin."""
    origin, server = headers.get(b"origin"), headers.get(b"host", b"")
    return headers.get(b"sec-fetch-site", b"none") not in (b"same-origin", b"none") or (
        # Also accept https, because a proxy in front of this port may terminate TLS.
        origin is not None
        and origin not in (scope["scheme"].encode() + b"://" + server, b"https://" + server)
    )


def check_host(server: Host, headers: Headers) -> None:
    """If logins are not required, reject a Host header that does not name this node.

    The check prevents DNS rebinding. In that attack, another site points its own host name at this
    node's address, and the browser then treats the site and the node as the same origin.
    """
    if server.authenticator.is_required:
        return
    if not _is_own_name(headers.get(b"host", b""), server.settings.http, server.settings.advertise):
        message = (
            "invalid Host header: a cluster without users accepts only the node's own host name; "
            "connect to the node's own address, or create a user"
        )
        raise HttpError(403, "host", message)


@lru_cache(maxsize=100)
def _is_own_name(header: bytes, *addresses: str) -> bool:
    raw = header.decode("latin-1").lower()
    name = raw[1:].partition("]")[0] if raw.startswith("[") else raw.partition(":")[0]
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return name in ("localhost", *(address.rpartition(":")[0].lower() for address in addresses))
    return True


async def read_body(
    receive: Receive, max_bytes: int, reserve: Callable[[int], None] | None = None
) -> bytearray:
    """Read a request body of at most `max_bytes`.

    `reserve` is called with the size of each chunk, and may raise an exception to reject the
    request.
    """
    content, has_more = bytearray(), True
    while has_more:
        part = await receive()
        if part["type"] == "http.disconnect":
            raise ClientDisconnect
        if reserve is not None:
            reserve(len(part["body"]))
        content += part["body"]
        if len(content) > max_bytes:
            raise too_large(max_bytes)
        has_more = part["more_body"]
    return content


_decoder: Final = cache(msgspec.json.Decoder)
"""A cache of JSON decoders by type. Building a decoder takes 50 times as long as decoding a small
document."""


def _has_too_many_values(content: bytes | bytearray) -> bool:
    """Return whether a JSON document has more than MAX_JSON_VALUES values, without decoding it.

    Every value except the outermost follows a comma or an opening bracket outside of a string.
    """
    if len(content) <= MAX_JSON_VALUES:
        return False
    unescaped = bytes(content).replace(b"\\\\", b"").replace(b'\\"', b"")
    if unescaped.count(b'"') > 4 * MAX_JSON_VALUES:  # A key and its value have four quotes.
        return True
    outside_strings = b"".join(unescaped.split(b'"')[::2])
    return sum(map(outside_strings.count, b",[{")) > MAX_JSON_VALUES


def decode_body(content: bytes | bytearray, kind: Any) -> Any:
    if _has_too_many_values(content):
        message = f"too many JSON values (maximum {MAX_JSON_VALUES}); send several requests"
        raise HttpError(413, "too_large", message)
    try:
        return _decoder(kind).decode(content)
    except RecursionError:
        raise bad_request("the request body is nested too deeply") from None
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise bad_request(f"invalid request body: {str(error)[:300]}") from None


def too_large(max_bytes: int) -> HttpError:
    return HttpError(413, "too_large", f"the request body exceeds the limit of {max_bytes} bytes")


def too_slow() -> HttpError:
    return HttpError(408, "too_slow", f"the request body did not arrive within {BODY_SECONDS:g} s")


_PLAIN: Final = frozenset({NoneType, int, float, str})


def parameters(raw: Parameters) -> Parameters:
    """Convert the JSON parameters of a statement to values for the driver.

    A value that JSON or JavaScript cannot represent is sent as a string in an object that names its
    type, such as {"blob": "AQI="} or {"int": "9007199254740993"}.
    """
    if isinstance(raw, dict):
        return {key: _value(value) for key, value in raw.items()}
    if raw is None or _PLAIN.issuperset(map(type, raw)):
        return raw
    return [_value(value) for value in raw]


def _value(raw: Any) -> Any:
    match raw:
        case None | int() | float() | str():
            return int(raw) if isinstance(raw, bool) else raw
        case {"int": str() as text}:
            return _number(int, text)
        case {"real": str() as text}:
            return _number(float, text)
        case {"text": str() as text}:
            return text
        case {"blob": str() as text}:
            return decode_blob(text)
        case _:
            raise bad_request("invalid parameter: expected a number, a string, a blob or null")


def _number(kind: type[int] | type[float], text: str) -> int | float:
    try:
        if len(text) > 40:
            raise ValueError
        return kind(text)
    except ValueError:
        raise bad_request(f"invalid number: {text[:40]!r}") from None


def decode_blob(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise bad_request("invalid blob: expected base64") from None


# Responses.


def json_line(content: Any) -> bytes:
    return msgspec.json.encode(content) + b"\n"


class JsonResponse(Response):
    def __init__(
        self, content: Any, status: int = 200, headers: Iterable[tuple[bytes, bytes]] = ()
    ) -> None:
        self.body = msgspec.json.encode(content) + b"\n"
        self.status_code = status
        self.raw_headers = [
            (b"content-length", b"%d" % len(self.body)),
            (b"content-type", b"application/json"),
            *headers,
        ]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send_in_chunks(self, send)


async def send_in_chunks(response: Response, send: Send) -> None:
    """Send a response whose body is not empty, at the pace of the client."""
    body, headers = response.body, response.raw_headers
    await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
    for start in range(0, len(body), RESPONSE_CHUNK_BYTES):
        end = start + RESPONSE_CHUNK_BYTES
        chunk = body[start:end]
        await send({"type": "http.response.body", "body": chunk, "more_body": end < len(body)})


class ResponseAborted(Exception):
    """Raised to abort a streamed response. The client sees an incomplete response."""


class StreamedResponse(Response):
    """A response that streams the output of a generator.

    If the event `until` is set, the response is cut off after `GRACE_SECONDS`.

    At the end, the generator is closed and `done` is called, even if the client disconnected before
    the generator started.
    """

    def __init__(
        self, content: AsyncGenerator[bytes], media_type: str,
        headers: Mapping[str, str] | None = None,
        *, until: asyncio.Event, done: Callable[[], Awaitable[object]] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(None, 200, headers, media_type)
        self.headers["x-accel-buffering"] = "no"  # Keeps proxies from buffering.
        self._content = content
        self._until = until
        self._done = done
        if "content-length" not in (headers or {}):
            del self.headers["content-length"]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await while_connected(receive, self._send(send), self._until)
        except ResponseAborted, ClientDisconnect:
            pass
        finally:
            await self._content.aclose()
            if self._done is not None:
                await self._done()

    async def _send(self, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        async with aclosing(self._content) as chunks:
            async for content in chunks:
                for sent in range(0, len(content), RESPONSE_CHUNK_BYTES):
                    chunk = content[sent : sent + RESPONSE_CHUNK_BYTES]
                    await send({"type": "http.response.body", "body": chunk, "more_body": True})
        await send({"type": "http.response.body", "body": b"", "more_body": False})


async def while_connected[T](
    receive: Receive, work: Coroutine[Any, Any, T], until: asyncio.Event | None = None
) -> T:
    """Await `work` and return its result.

    Raises ClientDisconnect if the client disconnects first, or if `work` is still running
    `GRACE_SECONDS` after the event `until` is set.
    """

    async def after_grace(event: asyncio.Event) -> None:
        await event.wait()
        await asyncio.sleep(GRACE_SECONDS)

    stops = [disconnected(receive), *([after_grace(until)] if until is not None else ())]
    tasks = [working := asyncio.ensure_future(work), *map(asyncio.ensure_future, stops)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise ClientDisconnect
        return working.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
