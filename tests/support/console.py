"""Runs a node with its console in-process, and provides a minimal HTTP client with cookies."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftsql.api.console.service import Console
from raftsql.api.http.api import Api
from raftsql.server.node import NodeServer
from raftsql.server.web import HttpServer
from raftsql_common import scram
from raftsql_proto import users_pb2
from tests.support.grpc_calls import call_method
from tests.support.ports import free_port
from tests.support.server import create_server, wait_until_leader

SECONDS = 60.0
PASSWORD = "a long enough word"


_opened: list[asyncio.StreamWriter] = []
"""The connections that the current test has opened, which are closed when it finishes."""


@dataclass
class Response:
    """A complete HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.body.splitlines()]

    @property
    def kind(self) -> str:
        return str(self.json["error"]["kind"])


class ResponseStream:
    """An HTTP response whose body is read incrementally."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.status = 0
        self.headers: dict[str, str] = {}
        self._rest = b""

    async def head(self) -> ResponseStream:
        text = (await self.reader.readuntil(b"\r\n\r\n")).decode()
        first, *others = text.strip().split("\r\n")
        self.status = int(first.split()[1])
        for line in others:
            name, _, value = line.partition(": ")
            self.headers[name.lower()] = value
        return self

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield the chunks of the body as they arrive."""
        if self.headers.get("transfer-encoding") != "chunked":
            length = int(self.headers.get("content-length", "0"))
            if length:
                yield await self.reader.readexactly(length)
            return
        while size := int(await self.reader.readline(), 16):
            yield await self.reader.readexactly(size)
            await self.reader.readexactly(2)

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield the body line by line."""
        async for chunk in self.chunks():
            *whole, self._rest = (self._rest + chunk).split(b"\n")
            for line in whole:
                yield line

    async def events(self) -> AsyncIterator[tuple[str, Any]]:
        """Yield the name and decoded data of each server-sent event."""
        name = ""
        async for line in self.lines():
            if line.startswith(b"event: "):
                name = line[7:].decode()
            elif line.startswith(b"data: "):
                yield name, json.loads(line[6:])

    def abort(self) -> None:
        """Abort the connection."""
        self.writer.transport.abort()


@dataclass
class Browser:
    """An HTTP client that sends the same headers and cookies as the console's page."""

    address: str
    cookies: dict[str, str] = field(default_factory=dict)
    tls: ssl.SSLContext | None = None

    async def open(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> ResponseStream:
        host, _, port = self.address.rpartition(":")
        reader, writer = await asyncio.open_connection(
            host, int(port), ssl=self.tls, limit=1 << 24, server_hostname=host if self.tls else None
        )
        content = body if isinstance(body, bytes) else json.dumps(body or {}).encode()
        request_headers = {"host": self.address, "connection": "close"}
        if method not in ("GET", "HEAD"):
            request_headers |= {"x-raftsql-console": "1", "content-type": "application/json"}
            request_headers["content-length"] = str(len(content))
        if self.cookies:
            request_headers["cookie"] = "; ".join(f"{k}={v}" for k, v in self.cookies.items())
        request_headers |= headers or {}
        head = "".join(f"{name}: {value}\r\n" for name, value in request_headers.items() if value)
        request = f"{method} /console{path} HTTP/1.1\r\n{head}\r\n".encode()
        _opened.append(writer)
        writer.write(request + (content if method not in ("GET", "HEAD") else b""))
        response = await ResponseStream(reader, writer).head()
        if cookie := response.headers.get("set-cookie"):
            name, _, value = cookie.partition(";")[0].partition("=")
            self.cookies[name] = value
        return response

    async def ask(
        self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None
    ) -> Response:
        async with asyncio.timeout(SECONDS):
            response = await self.open(method, path, body, headers)
            content = b"" if method == "HEAD" else b"".join([p async for p in response.chunks()])
            response.writer.close()
            return Response(response.status, response.headers, content)

    async def get(self, path: str, **headers: str) -> Response:
        return await self.ask("GET", path, None, headers)

    async def post(self, path: str, body: Any = None, **headers: str) -> Response:
        return await self.ask("POST", path, body, headers)

    async def query(self, sql: str, **more: Any) -> list[Any]:
        response = await self.post("/api/query", {"sql": sql, **more})
        assert response.status == 200, response.body
        return response.lines

    async def rows(self, sql: str, **more: Any) -> list[Any]:
        lines = await self.query(sql, **more)
        assert "end" in lines[-1], lines[-1]
        return [row for line in lines for row in line.get("rows", [])]

    async def login(self, user: str, password: str = PASSWORD) -> Browser:
        response = await self.post("/api/login", {"user": user, "password": password})
        assert response.status == 200, response.body
        return self


@dataclass
class Served:
    """A running node and its console."""

    host: NodeServer
    console: Console
    address: str
    sql: Api | None = None

    @property
    def queries(self) -> int:
        """The number of running console queries."""
        return sum(len(login.queries) for login in self.console.logins._logins.values())

    @property
    def charged(self) -> int:
        """The number of bytes that are charged to all users."""
        return self.host.clients.quotas.used

    async def browser(self, user: str = "") -> Browser:
        browser = Browser(self.address)
        if user:
            return await browser.login(user)
        assert (await browser.get("/api/me")).status == 200
        return browser

    async def add(self, user: str, role: str = "none") -> None:
        """Create a user with the password PASSWORD."""
        request = users_pb2.AddUser(password=PASSWORD, role=f"ROLE_{role.upper()}")
        await self.change(user, add=request)

    async def change(self, user: str, **fields: Any) -> None:
        authenticator = self.host.authenticator
        actor = "root" if "root" in authenticator.access().users else ""
        request = users_pb2.ChangeRequest(user=user, **fields)
        await call_method(authenticator, self.host.users.Change, request, user=actor)


@asynccontextmanager
async def served(directory: Path, *flags: str) -> AsyncIterator[Served]:
    """Start a single-node cluster with the console enabled, and wait until it has a leader."""
    address = f"127.0.0.1:{free_port()}"
    host = create_server(directory, "--http", address, "--console", *flags)
    web = HttpServer(host, address)
    web.start()
    cost = patch.object(scram, "COST", 4)
    cost.start()  # Password hashing is deliberately slow, which these tests don't need.
    try:
        host.start(await host.bootstrap.data_dir())
        await wait_until_leader(host)
        assert web.console is not None
        yield Served(host, web.console, address, web.sql)
    finally:
        abort_connections()  # `web.close()` waits for open connections.
        await web.close()
        await host.close()
        cost.stop()


def abort_connections() -> None:
    """Abort all connections that the current test has opened."""
    for writer in _opened:
        writer.transport.abort()
    _opened.clear()
