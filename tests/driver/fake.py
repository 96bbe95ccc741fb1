"""A fake cluster for the driver's tests, backed by sqlite3, with fault injection.

Several nodes share one process and one database, so a test controls exactly when leadership moves,
a response is lost or a stream breaks. The fake provides the guarantees that the driver relies on.
Each sequence number is applied once, and transactions and cursors close with their stream.
"""

import asyncio
import itertools
import sqlite3
import threading
from collections import Counter
from contextlib import closing, suppress
from typing import Any

import apsw
import msgspec

from raftsql.engine.errors import position_of
from raftsql_common import frames as f
from raftsql_common import scram
from raftsql_common.request_options import Consistency
from raftsql_common.stored_types import (
    SEQUENCE_MASK,
    Column,
    Done,
    ErrorCode,
    Failed,
    Many,
    Statement,
    Work,
    WriteSessionOpened,
)
from tests.support.ports import free_port, stop_listening

PAGE_ROWS = 1000
decode_statement = msgspec.msgpack.Decoder(Statement).decode
decode_many = msgspec.msgpack.Decoder(Many).decode
decode_script = msgspec.msgpack.Decoder(list[Statement]).decode


class Faults:
    """The faults to inject.

    Each integer field counts the remaining injections of one fault, and -1 means always.
    """

    def __init__(self) -> None:
        self.drop_responses = 0
        """Number of requests to execute without responding."""
        self.break_before = 0
        """Number of times to close the stream instead of executing a Run or Commit."""
        self.break_after = 0
        """Number of times to close the stream after executing a request, instead of responding."""
        self.reject: list[f.ErrorResponse] = []
        """Errors to return for the next Run and Commit requests, without executing them."""
        self.reject_after: list[f.ErrorResponse] = []
        """Errors to return after executing the request."""
        self.slow_s = 0.0
        self.unresponsive = set[int]()
        """Nodes that accept requests but never respond, like a stopped process."""
        self.cut_off = set[int]()
        """Nodes that know no leader, and serve only stale reads and watches."""
        self.password = ""
        self.protocol = f.PROTOCOL
        self.follow = True
        """Whether followers forward requests instead of returning NOT_LEADER."""

    def should_inject(self, name: str) -> bool:
        """Return whether to inject the named fault now, and decrement its counter."""
        remaining = getattr(self, name)
        if remaining > 0:
            setattr(self, name, remaining - 1)
        return bool(remaining)


class Database:
    """The state machine: an SQLite database and the session table."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self.connection.execute("PRAGMA foreign_keys=ON")
        self.index = 1
        self.sessions: dict[int, dict[int, bytes]] = {}
        self.floors: dict[int, int] = {}
        self.nonces: dict[bytes, int] = {}
        self.writer: tuple[int, int] | None = None
        """The write lock's holder as (stream ID, transaction number), or None if the lock is free.
        """
        self.freed = asyncio.Event()

    def open_session(self, nonce: bytes) -> int:
        self.index += 1
        number = self.nonces.setdefault(nonce, self.index)
        self.sessions.setdefault(number, {})
        return number

    def once(self, session: int, sequence: int, acknowledged: int, work: Any) -> bytes:
        """Apply a write at most once.

        If the write is a retry, return the stored result of the first attempt.
        """
        if session:
            if session not in self.sessions:
                return f.encode(Failed(ErrorCode.SESSION_UNKNOWN, 0, "no such session"))
            results = self.sessions[session]
            self.floors[session] = max(acknowledged, self.floors.get(session, 0))
            if sequence in results:
                return results[sequence]
            if sequence & SEQUENCE_MASK <= self.floors[session]:
                return f.encode(Failed(ErrorCode.SEQUENCE_ACKNOWLEDGED, 0, "already acknowledged"))
            for old in [item for item in results if item & SEQUENCE_MASK <= acknowledged]:
                del results[old]
        response = f.encode(work())
        self.index += 1
        if session:
            self.sessions[session][sequence] = response
        return response


def columns_of(cursor: sqlite3.Cursor, sql: str, connection: sqlite3.Connection) -> list[Column]:
    declared: dict[str, str] = {}
    words = sql.replace(",", " ").split()
    for before, word in itertools.pairwise(words):
        if before.upper() in ("FROM", "JOIN", "INTO", "UPDATE"):
            name = word.strip('";()').partition("(")[0]
            for row in connection.execute(f'PRAGMA table_info("{name}")'):
                declared[row[1]] = row[2]
    return [Column(item[0], declared.get(item[0])) for item in cursor.description]


def failed(error: Exception) -> Failed:
    code = getattr(error, "sqlite_errorcode", 1)
    if isinstance(error, sqlite3.ProgrammingError):
        code = 25
    return Failed(ErrorCode.SQL, code, str(error))


def error_offset(sql: str, database: sqlite3.Connection) -> int:
    """Return the offset of a syntax error, which the sqlite3 module does not report."""
    with closing(apsw.Connection(":memory:")) as copy:
        with suppress(sqlite3.OperationalError):  # An empty database cannot be serialized.
            copy.deserialize("main", database.serialize())
        try:
            copy.execute(sql)
        except apsw.Error as error:
            return position_of(error, sql)
    return -1


class Connection:
    """The server side of a client's stream."""

    def __init__(self, node: Node, number: int) -> None:
        self.node = node
        self.number = number
        self.cursors: dict[int, Any] = {}
        self.transactions: set[int] = set()
        self.out: asyncio.Queue[Any] = asyncio.Queue()
        self.tasks: set[asyncio.Task[None]] = set()
        self.next_cursor = 1
        self.is_welcomed = False
        self.ended = set[int]()
        self.successes: Counter[int] = Counter()

    @property
    def server(self) -> FakeServer:
        return self.node.server

    @property
    def db(self) -> Database:
        return self.server.database

    def parameters(self, values: Any) -> Any:
        return values if values is not None else ()

    def run_sql(self, statement: Statement, run: f.Run) -> Any:
        """Execute a statement.

        Return `Page` for a query, `Done` for a write, or `Failed` for an SQL error.
        """
        db = self.db.connection
        if statement.sql == "BEGIN IMMEDIATE":
            return Done(0, 0)  # The transaction already holds the write lock.
        try:
            cursor = db.execute(statement.sql, self.parameters(statement.parameters))
        except (sqlite3.Error, sqlite3.Warning) as error:
            return msgspec.structs.replace(failed(error), position=error_offset(statement.sql, db))
        if cursor.description is None:
            return Done(max(0, cursor.rowcount), cursor.lastrowid or 0)
        columns = columns_of(cursor, statement.sql, db)
        if statement.sql.lstrip().upper().startswith(("INSERT", "UPDATE", "DELETE", "REPLACE")):
            rows = [list(row) for row in cursor.fetchall()]
            changes = db.execute("SELECT changes()").fetchone()[0]
            return Done(changes, cursor.lastrowid or 0, columns, rows)
        return self.page(run.id, columns, cursor, run.page_rows)

    def page(self, number: int, columns: Any, cursor: Any, page_rows: int) -> f.Page:
        rows = cursor.fetchmany((page_rows or PAGE_ROWS) + 1)
        name = 0
        if len(rows) > (page_rows or PAGE_ROWS):
            name, self.next_cursor = self.next_cursor, self.next_cursor + 1
            self.cursors[name] = (cursor, rows.pop())
        return f.Page(number, columns, msgspec.Raw(f.encode(rows)), name, self.db.index)

    def work(self, run: f.Run) -> Any:
        if run.work == Work.EXECUTE:
            return self.run_sql(decode_statement(run.body), run)
        db = self.db.connection
        if run.transaction and run.work == Work.MANY:
            return self.rows_inside(decode_many(run.body))
        db.execute("SAVEPOINT whole")
        done = None
        changes = 0
        last = 0
        try:
            if run.work == Work.MANY:
                many = decode_many(run.body)
                for row in many.rows:
                    cursor = db.execute(many.sql, self.parameters(row))
                    changes += max(0, cursor.rowcount)
                    last = cursor.lastrowid or last
            else:
                for statement in decode_script(run.body):
                    cursor = db.execute(statement.sql, self.parameters(statement.parameters))
                    changes += max(0, cursor.rowcount)
                    last = cursor.lastrowid or last
            done = Done(changes, last)
            return done
        except (sqlite3.Error, sqlite3.Warning) as error:
            return failed(error)
        finally:
            if done is None:
                db.execute("ROLLBACK TO whole")
            db.execute("RELEASE whole")

    def rows_inside(self, many: Many) -> Any:
        """Execute a batch in a transaction. If a row fails, keep the earlier rows."""
        changes = last = 0
        for number, row in enumerate(many.rows):
            try:
                cursor = self.db.connection.execute(many.sql, self.parameters(row))
            except (sqlite3.Error, sqlite3.Warning) as error:
                return msgspec.structs.replace(failed(error), row=number)
            changes += max(0, cursor.rowcount)
            last = cursor.lastrowid or last
        return Done(changes, last)

    async def run(self, run: f.Run) -> Any:
        db = self.db
        if run.transaction:
            return await self.run_inside(run)
        await self.free(run.timeout_ms)
        if run.session:
            page: list[f.Page] = []

            def work() -> Any:
                response = self.work(run)
                if isinstance(response, f.Page):
                    page.append(response)
                    return Done(0, 0)
                return response

            response = db.once(run.session, run.sequence, run.acknowledged, work)
            if page:
                return page[0]
            return f.Result(run.id, msgspec.Raw(response), db.index)
        response = self.work(run)
        if isinstance(response, f.Page):
            return response
        return f.Result(run.id, msgspec.Raw(f.encode(response)), db.index)

    async def free(self, timeout_ms: int) -> None:
        """Wait until no transaction holds the write lock."""
        async with asyncio.timeout(timeout_ms / 1000 if timeout_ms else None):
            while self.db.writer is not None:
                self.db.freed.clear()
                await self.db.freed.wait()

    async def run_inside(self, run: f.Run) -> Any:
        db = self.db
        owner = (self.number, run.transaction)
        if db.writer != owner:
            if not run.begin:
                return f.ErrorResponse(run.id, ErrorCode.TRANSACTION_ABORTED, "no such transaction")
            await self.free(run.timeout_ms)
            if run.transaction in self.ended:
                return f.ErrorResponse(
                    run.id, ErrorCode.TRANSACTION_ABORTED, "the transaction was rolled back"
                )
            db.writer = owner
            db.connection.execute("BEGIN")
        response = self.work(run)
        self.successes[run.transaction] += not isinstance(response, Failed)
        if isinstance(response, f.Page):
            return response
        return f.Result(run.id, msgspec.Raw(f.encode(response)), 0)

    def commit(self, commit: f.Commit) -> Any:
        db = self.db
        known = commit.sequence in db.sessions.get(commit.session, {})
        if self.successes[commit.transaction] < commit.statements:
            self.rollback(commit.transaction)
        if db.writer != (self.number, commit.transaction) and not known:
            return f.ErrorResponse(commit.id, ErrorCode.TRANSACTION_ABORTED, "no such transaction")

        def work() -> Any:
            try:
                db.connection.execute("COMMIT")
            except sqlite3.Error as error:
                return failed(error)
            db.writer = None
            db.freed.set()
            return Done(0, 0)

        response = db.once(commit.session, commit.sequence, commit.acknowledged, work)
        return f.Result(commit.id, msgspec.Raw(response), db.index)

    def rollback(self, transaction: int) -> None:
        self.ended.add(transaction)
        if self.db.writer == (self.number, transaction):
            self.db.connection.execute("ROLLBACK")
            self.db.writer = None
            self.db.freed.set()

    async def handle(self, frame: Any) -> None:
        """Handle one frame, injecting the configured faults."""
        faults = self.server.faults
        node = self.node
        if isinstance(frame, f.Run | f.Commit):
            if faults.should_inject("break_before"):
                return self.out.put_nowait(None)
            if faults.reject:
                return self.out.put_nowait(error_response(frame, faults.reject.pop(0)))
            is_stale = isinstance(frame, f.Run) and frame.options.consistency == Consistency.STALE
            is_cut_off = node.number in faults.cut_off and not is_stale
            if is_cut_off or (not node.leads and not faults.follow):
                error_code = ErrorCode.NOT_LEADER
                return self.out.put_nowait(
                    f.ErrorResponse(frame.id, error_code, "not the leader", node.known_leader)
                )
            if faults.slow_s:
                await asyncio.sleep(faults.slow_s)
        try:
            response = await self.dispatch(frame)
        except TimeoutError:
            response = f.ErrorResponse(
                frame.id, ErrorCode.TIMEOUT, "timed out waiting for the write lock"
            )
        if response is None:
            return None
        if isinstance(frame, f.Run | f.Commit):
            if faults.should_inject("break_after"):
                return self.out.put_nowait(None)
            if faults.should_inject("drop_responses"):
                return None
            if faults.reject_after:
                response = error_response(frame, faults.reject_after.pop(0))
        return self.out.put_nowait(response)

    async def dispatch(self, frame: Any) -> Any:
        # The driver's probe can arrive at any time, so it isn't recorded.
        if not (isinstance(frame, f.Validate) and frame.sql == "SELECT 1"):
            self.server.seen[type(frame).__name__] += 1
            self.server.frames.append(frame)
        if isinstance(frame, f.Validate):
            return f.ValidationResult(frame.id, "read", "deterministic")
        if isinstance(frame, f.Run):
            return await self.run(frame)
        if isinstance(frame, f.Commit):
            return self.commit(frame)
        if isinstance(frame, f.OpenWriteSession):
            opened = WriteSessionOpened(self.db.open_session(frame.nonce))
            return f.Result(frame.id, msgspec.Raw(f.encode(opened)), self.db.index)
        if isinstance(frame, f.Fetch):
            open_cursor = self.cursors.pop(frame.cursor, None)
            if open_cursor is None:
                return f.ErrorResponse(
                    frame.id, ErrorCode.CURSOR_CLOSED, "the result is no longer open"
                )
            cursor, first = open_cursor
            page = self.page(frame.id, None, cursor, frame.page_rows)
            rows = msgspec.Raw(f.encode([first, *msgspec.msgpack.decode(page.rows)]))
            return f.Page(frame.id, None, rows, page.cursor, page.index)
        if isinstance(frame, f.Watch):  # The position is the log index, and there are no changes.
            is_current = frame.since is None or self.node.number not in self.server.faults.cut_off
            position = str(self.db.index) if is_current else frame.since
            return f.Changes(frame.id, position, msgspec.Raw(f.encode([])))
        if isinstance(frame, f.Release):
            self.cursors.pop(frame.cursor, None)
        if isinstance(frame, f.Rollback):
            self.rollback(frame.transaction)
            return f.Result(frame.id, msgspec.Raw(f.encode(Done(0, 0))))
        return None

    def end(self) -> None:
        if self.db.writer is not None and self.db.writer[0] == self.number:
            self.rollback(self.db.writer[1])
        for task in self.tasks:
            task.cancel()


def error_response(frame: Any, template: f.ErrorResponse) -> f.ErrorResponse:
    return f.ErrorResponse(
        frame.id, template.error_code, template.message, template.leader, template.position
    )


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with closing(target), suppress(OSError):
        while (data := await source.read(1 << 20)) and not target.is_closing():
            target.write(data)
            await target.drain()


class Node:
    """A fake node that listens on its own port."""

    def __init__(self, server: FakeServer, number: int) -> None:
        self.server = server
        self.number = number
        self.port = 0
        self.listener: asyncio.Server | None = None
        self.sockets: set[asyncio.StreamWriter] = set()
        self.grpc: Any = None
        """An optional gRPC server that receives the connections that don't use the driver
        protocol.
        """
        self.grpc_port = 0
        self.streams: set[Connection] = set()

    @property
    def leads(self) -> bool:
        return self.server.leader == self.number

    @property
    def known_leader(self) -> str:
        return "" if self.number in self.server.faults.cut_off else self.server.leader_address

    def welcome(self) -> f.Welcome:
        server = self.server
        members = {node.number: node.address for node in server.nodes}
        protocol = server.faults.protocol
        return f.Welcome(
            protocol,
            self.number,
            server.cluster,
            self.known_leader,
            members,
            "0.0",
            term=server.term,
            recovery=server.recoveries.get(self.number, 0),
        )

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.sockets.add(writer)
        try:
            with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                first = await reader.readexactly(len(f.PREAMBLE))
                if first == f.PREAMBLE:
                    await self.serve_frames(reader, writer)
                elif self.grpc is not None:
                    grpc = await asyncio.open_connection("127.0.0.1", self.grpc_port)
                    grpc[1].write(first)
                    await asyncio.gather(copy(reader, grpc[1]), copy(grpc[0], writer))
        finally:
            self.sockets.discard(writer)
            writer.close()

    async def serve_frames(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.server.connections += 1
        connection = Connection(self, self.server.connections)
        self.streams.add(connection)
        reading = asyncio.create_task(self.read(reader, connection))
        try:
            while True:
                batch = [await connection.out.get()]
                while not connection.out.empty():
                    batch.append(connection.out.get_nowait())
                frames_to_send = [frame for frame in batch if frame is not None]
                if frames_to_send and not writer.is_closing():
                    writer.write(f.encode_message(frames_to_send))
                    await writer.drain()
                if len(frames_to_send) < len(batch):
                    return
        finally:
            reading.cancel()
            self.streams.discard(connection)
            connection.end()

    async def read(self, reader: asyncio.StreamReader, connection: Connection) -> None:
        messages = f.MessageReader(f.MAX_REQUEST_BYTES)
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                messages.feed(data)
                while (message := messages.next_message()) is not None:
                    for frame in f.decode_client_frames(message):
                        self.take(frame, connection)
        connection.out.put_nowait(None)

    def take(self, frame: Any, connection: Connection) -> None:
        if self.number in self.server.faults.unresponsive:
            self.server.ignored.append(frame)
            return
        if isinstance(frame, f.Hello):
            if frame.user and self.server.faults.password:
                self.verifier = scram.create_verifier(self.server.faults.password)
                self.message = scram.auth_message(frame.user, frame.nonce, b"nonce")
                salt = self.verifier.salt
                connection.out.put_nowait(f.Challenge(salt, scram.COST, scram.BLOCK, b"nonce"))
                return
            connection.out.put_nowait(self.welcome())
            connection.is_welcomed = True
            return
        if isinstance(frame, f.Proof):
            signature = self.verifier.signature(self.message, frame.proof)
            if signature is None:
                reason = f.CloseReason.AUTHENTICATION
                connection.out.put_nowait(f.Fatal(reason, "wrong user or password"))
                connection.out.put_nowait(None)
                return
            welcome = msgspec.structs.replace(self.welcome(), signature=signature)
            connection.out.put_nowait(welcome)
            connection.is_welcomed = True
            return
        task = asyncio.get_running_loop().create_task(connection.handle(frame))
        connection.tasks.add(task)
        task.add_done_callback(connection.tasks.discard)


class FakeServer:
    """A cluster of fake nodes that runs in a background thread."""

    def __init__(self, nodes: int = 1) -> None:
        self.faults = Faults()
        self.cluster = "c1"
        self.recoveries: dict[int, int] = {}
        """The recovery that a node reports, by its number."""
        self.leader = 1
        self.term = 0
        self.nodes: list[Node] = []
        self.connections = 0
        self.seen: Counter[str] = Counter()
        self.frames: list[Any] = []
        self.ignored: list[Any] = []
        """The frames that unresponsive nodes have received."""
        self._count = nodes
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.database: Database = None  # type: ignore[assignment]

    @property
    def leader_address(self) -> str:
        leading = [node.address for node in self.nodes if node.number == self.leader]
        return leading[0] if leading else ""

    @property
    def url(self) -> str:
        return "raftsql://" + ",".join(node.address for node in self.nodes) + "/"

    def call(self, coroutine: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(20)

    def start(self) -> FakeServer:
        self._thread.start()
        self.call(self._start())
        return self

    async def _start(self) -> None:
        self.database = Database()
        for number in range(1, self._count + 1):
            node = Node(self, number)
            self.nodes.append(node)
            await self._serve(node, free_port())  # The port stays reserved if the node is killed.

    async def _serve(self, node: Node, port: int) -> None:
        node.listener = await asyncio.start_server(node.accept, "127.0.0.1", port)
        node.port = port

    def kill(self, number: int) -> None:
        """Stop a node immediately and close its streams."""
        node = self.nodes[number - 1]
        self.call(self._stop(node))

    async def _stop(self, node: Node) -> None:
        if node.listener is not None:
            await stop_listening(node.listener)
        for stream in list(node.streams):
            stream.out.put_nowait(None)
        for writer in list(node.sockets):
            writer.transport.abort()
        if node.grpc is not None:
            await node.grpc.stop(0)

    def revive(self, number: int) -> None:
        """Restart a killed node on its original port."""
        node = self.nodes[number - 1]
        self.call(self._serve(node, node.port))

    def break_streams(self) -> None:
        """Close all streams but leave the nodes running."""

        async def end() -> None:
            for node in self.nodes:
                for stream in list(node.streams):
                    stream.out.put_nowait(None)

        self.call(end())

    def announce(self, frame: Any) -> None:
        """Send an unsolicited frame to every client."""

        async def broadcast() -> None:
            for node in self.nodes:
                for stream in node.streams:
                    stream.out.put_nowait(frame)

        self.call(broadcast())

    def elect(self, number: int) -> None:
        """Make a node the leader in a new term. The responsive nodes tell their clients."""

        async def announce() -> None:
            self.leader = number
            self.term = self.term + 1
            for node in self.nodes:
                for stream in node.streams:
                    if stream.is_welcomed and node.number not in self.faults.unresponsive:
                        stream.out.put_nowait(f.Leader(node.known_leader, {}, self.term))

        self.call(announce())

    def cut_off(self, *numbers: int) -> None:
        """Cut off only these nodes from the others. Every node tells its clients what it knows."""
        self.faults.cut_off = set(numbers)
        self.elect(self.leader)

    def forget_sessions(self) -> None:
        self.database.sessions.clear()
        self.database.nonces.clear()

    def query(self, sql: str) -> list[Any]:
        """Query the database directly, bypassing the driver."""

        async def fetch() -> list[Any]:
            while self.database.writer is not None:
                self.database.freed.clear()
                await self.database.freed.wait()
            return self.database.connection.execute(sql).fetchall()

        return list(self.call(fetch()))

    def stop(self) -> None:
        for node in self.nodes:
            self.call(self._stop(node))

        async def finish() -> None:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self.database.connection.close()

        self.call(finish())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(5)
        self._loop.close()
