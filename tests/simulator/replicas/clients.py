"""Simulated clients of complete replicas, which update counters, balances and orders, and run
reads.

Each client is a generator that yields either a (node, request function) pair or a delay, and is
resumed with the response. Clients follow the same retry rules as the driver:

- A write is resent with the same sequence number until its outcome is known.
- A statement inside a transaction is never resent.
- If the outcome of a COMMIT is unknown, the client asks the cluster for the outcome until it gets a
  definite result.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftsql.engine.queries.reader import RowPage
from raftsql.engine.transactions.concurrent import SCHEMA_CHANGED
from raftsql.replica.requests import Read, Write
from raftsql.replica.write_queue.scheduled_transaction import (
    PING_TIMEOUT_MS,
    LockMode,
    ScheduledTransaction,
    TransactionRequest,
)
from raftsql.sql.commands import CommandKind, ExecuteMany, OpenSessionBody, decode_statement, encode
from raftsql_common.frames import decode_rows
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import (
    Done,
    ErrorCode,
    Failed,
    Many,
    Settings,
    Statement,
    Work,
    WriteSessionOpened,
    decode_result,
)
from tests.simulator.replicas import random_sql
from tests.simulator.replicas.builds import INSERT_COMPUTED, UPDATE_COMPUTED
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

ACCOUNTS = 4
INITIAL_BALANCE = 100
CLIENT_TIMEOUT_US = 4_000 * MS
DEADLINE_MS = 1_500

LOST = ErrorCode.OUTCOME_UNKNOWN

UPDATE_BALLAST = "UPDATE ballast SET v = v + 1"
"""A statement whose result differs on a node that has lost rows to corruption."""

MODES = (LockMode.DEFERRED, LockMode.IMMEDIATE, LockMode.CONCURRENT, LockMode.CONCURRENT)
MAX_PAUSE_US = 8 * MS
"""Maximum pause in microseconds before each request of a concurrent transaction.

Other clients can write during the pause.
"""
DEPOSE_PROBABILITY = 0.02
"""Probability that the leader is deposed just before or during a concurrent COMMIT."""

BURST_EVERY_US = 1_000 * MS
BURST_US = 70 * MS
"""Duration of a burst, in which clients send quick writes and transactions with hardly a pause.

Bursts make both kinds of commits pending at once.
"""

INSERT_ORDER = "INSERT INTO orders (number, lines) VALUES (?, ?)"
INSERT_LINE = "INSERT INTO lines (parent, number) VALUES (?, ?)"


@dataclass
class Response:
    """A response, which contains a result, rows or an error code."""

    result: Done | Failed | WriteSessionOpened | None = None
    rows: list[list[Any]] | None = None
    index: int = 0
    age_ms: int = -1
    error_code: ErrorCode | None = None
    message: str = ""


@dataclass(eq=False)
class Request:
    """A request in flight.

    Each request gets exactly one response, which may report an unknown outcome.
    """

    client: Client
    process: Process
    done: bool = False
    step: TransactionRequest | None = None

    def ping(self) -> None:
        """Answer a ping, sometimes too late to keep the place in the write lock's queue."""
        sim = self.client.sim
        delay_us = sim.network_us() + sim.rng.choice([0, 0, 2 * PING_TIMEOUT_MS * MS])
        sim.timeline.after(delay_us, setattr, self.step, "pinged_ms", None)

    def result(self, result: bytes, index: int) -> None:
        node = self.process.node
        assert node is None or index <= node.log.committed, (
            f"commit: entry {index} is acknowledged before it is committed"
        )
        self._respond(Response(result=decode_result(result), index=index))

    def page(self, page: RowPage, index: int, age_ms: int) -> None:
        if page.more is not None:
            page.more.close()
        self._respond(Response(rows=decode_rows(page.rows), index=index, age_ms=age_ms))

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        self._respond(Response(error_code=error_code, message=message))

    def lost(self) -> None:
        """Report an unknown outcome, because the node crashed or the request timed out."""
        self._respond(Response(error_code=LOST), delay_us=1)

    def _respond(self, response: Response, delay_us: int = 0) -> None:
        if self.done:
            return
        self.done = True
        self.process.waiting.pop(self, None)
        sim = self.client.sim
        delay = delay_us or sim.network_us()
        sim.timeline.after(delay, self.client.resume, response)


Script = Generator[tuple[Process, Callable[[Request], None]] | int, Response]


@dataclass(eq=False)
class Client:
    """An application that runs one operation at a time in one session."""

    sim: ReplicaSimulation
    number: int
    session: int = 0
    sequence: int = 0
    acknowledged: int = 0
    token: int = 0
    seen: dict[int, int] = field(default_factory=dict)
    """The highest value of each counter that this session has read."""
    patience_us: int = CLIENT_TIMEOUT_US
    """The time after which a request without a response counts as lost."""

    def begin(self) -> None:
        """Start the client after a random delay."""
        self._script = self._run()
        self.sim.timeline.after(self.sim.rng.randrange(50 * MS), self.resume, None)

    def resume(self, response: Response | None) -> None:
        """Resume the generator with a response, and schedule the action that it yields."""
        try:
            action = self._script.send(response)  # type: ignore[arg-type]
        except StopIteration:
            self.sim.active_clients.discard(self)
            return
        if isinstance(action, int):
            self.sim.timeline.after(action, self.resume, Response())
            return
        process, send = action
        request = Request(self, process)
        timeline = self.sim.timeline
        delay = self.sim.network_us()
        timeline.after(delay, self._arrive, request, send, process.incarnation)
        timeline.after(self.patience_us, request.lost)

    def _arrive(self, request: Request, send: Callable[[Request], None], incarnation: int) -> None:
        process = request.process
        if process.replica is None or (process.incarnation != incarnation and request.done):
            request.lost()
            return
        process.waiting[request] = None
        process.post(process.incarnation, lambda: None if request.done else send(request))

    # Operations.

    def _run(self) -> Script:
        yield from self._open_session()
        rng = self.sim.rng
        while self.sim.workload_running:
            yield rng.randrange(1, self.sim.think_us)
            while self.sim.workload_running and self._is_burst():
                yield from rng.choice(
                    [self._increment, self._increment_in_transaction, self._increment_in_thread]
                )()
                yield rng.randrange(1, MS)
            kind = rng.choices(
                [
                    self._increment,
                    self._transfer,
                    self._increment_in_transaction,
                    self._read,
                    self._read_total,
                    self._write_without_session,
                    self._repeat_failure,
                    self._random_write,
                    self._random_transaction,
                    self._order,
                    self._order_in_transaction,
                    self._increment_in_thread,
                ],
                [4, 3, 2, 5, 2, 3, 1, 2, 2, 1, 3, 2],
            )[0]
            yield from kind()

    def _is_burst(self) -> bool:
        return self.sim.is_always_burst or self.sim.timeline.now % BURST_EVERY_US < BURST_US

    def _write_timeout_ms(self) -> int:
        return random_sql.timeout_ms(self.sim.rng)

    def _choose_node(self) -> Process:
        leader = self.sim.leader()
        if leader is not None and self.sim.rng.random() < 0.7:
            return leader
        return self.sim.rng.choice(list(self.sim.processes.values()))

    def _open_session(self) -> Script:
        body = encode(OpenSessionBody(b"client%d" % self.number, 1 << 40))
        while True:

            def send(request: Request) -> None:
                _replica(request).write(Write(CommandKind.OPEN_SESSION, body, request))

            response = yield self._choose_node(), send
            if isinstance(response.result, WriteSessionOpened):
                self.session = response.result.session
                return
            yield 30 * MS

    def _write(
        self,
        work: Work,
        body: bytes,
        settings: Settings = Settings.FOREIGN_KEYS,
    ) -> Generator[Any, Response, Done | Failed]:
        """Send the next write of the session, and acknowledge its result."""
        self.sequence += 1
        result = yield from self._send(self.sequence, work, body, settings)
        self.acknowledged = self.sequence
        return result

    def _send(
        self, sequence: int, work: Work, body: bytes, settings: Settings = Settings.FOREIGN_KEYS
    ) -> Generator[Any, Response, Done | Failed]:
        """Send a write until its outcome is certain."""
        while True:

            def send(request: Request) -> None:
                deadline = _now(request) + self._write_timeout_ms()
                _replica(request).write(
                    Write(
                        CommandKind.WRITE,
                        body,
                        request,
                        settings,
                        work=work,
                        statement=decode_statement(body) if work is Work.EXECUTE else None,
                        session=self.session,
                        sequence=sequence,
                        acknowledged=self.acknowledged,
                        deadline_ms=deadline,
                    )
                )

            response = yield self._choose_node(), send
            if isinstance(response.result, Done | Failed):
                self.token = max(self.token, response.index)
                return response.result
            yield self.sim.rng.randrange(1, 60) * MS

    def _increment(self) -> Script:
        oracle = self.sim.oracle
        key = self._key()
        oracle.invoked[key] += 1
        sql = "UPDATE counts SET v = v + 1 WHERE k = ?"
        result = yield from self._write(Work.EXECUTE, encode(Statement(sql, [key])))
        assert isinstance(result, Done), f"sessions: an increment failed: {result}"
        assert result.changes == 1, f"sessions: an increment changed {result.changes} rows"
        oracle.record_increment(key, self.sim.timeline.now)
        self.seen[key] = max(self.seen.get(key, 0), 0)

    def _repeat_failure(self) -> Script:
        """Send a delayed duplicate of a failed write, and check that it fails again.

        The duplicate must fail even if the statement could succeed now.
        """
        insert, delete = (
            encode(Statement(sql, [self.number]))
            for sql in ("INSERT INTO claims VALUES (?)", "DELETE FROM claims WHERE client = ?")
        )
        first = self.sequence + 1
        self.sequence += 3
        results = []
        for offset, body in ((0, insert), (1, insert), (2, delete), (1, insert)):
            results.append((yield from self._send(first + offset, Work.EXECUTE, body)))
        self.acknowledged = self.sequence
        kinds = [type(result) for result in results]
        assert kinds == [Done, Failed, Done, Failed], f"sessions: a failure was lost: {results}"

    def _write_without_session(self) -> Script:
        """Send a write that has no session, without retries, and record its outcome for the final
        check.
        """
        oracle = self.sim.oracle
        oracle.marks += 1
        mark = oracle.marks
        body = encode(Statement("INSERT INTO marks VALUES (?)", [mark]))

        def send(request: Request) -> None:
            deadline = _now(request) + DEADLINE_MS
            _replica(request).write(Write(CommandKind.WRITE, body, request, deadline_ms=deadline))

        response = yield self._choose_node(), send
        if isinstance(response.result, Done):
            oracle.applied_marks.add(mark)
        elif response.error_code is not LOST:
            oracle.failed_marks.add(mark)

    def _order(self) -> Script:
        """Insert an order that has no order lines.

        The insert must not use a rowid that a concurrent transaction has reserved.
        """
        number = next(self.sim.oracle.order_numbers)
        result = yield from self._write(Work.EXECUTE, encode(Statement(INSERT_ORDER, [number, 0])))
        assert isinstance(result, Done), f"rowids: an INSERT failed: {result}"
        self.sim.oracle.orders.append([result.last_insert_rowid, number, 0])

    def _key(self) -> int:
        return self.sim.rng.randrange(2)

    def _read(self) -> Script:
        rng = self.sim.rng
        oracle = self.sim.oracle
        key = self._key()
        level = rng.choice(list(Consistency))
        process = rng.choice(list(self.sim.processes.values()))
        minimum = oracle.acknowledged[key]
        max_staleness_ms = rng.choice([0, 0, 200, 1000]) if level is Consistency.STALE else 0
        sql = "SELECT v FROM counts WHERE k = ?"

        def send(request: Request) -> None:
            _replica(request).read(
                Read(
                    sql,
                    [key],
                    request,
                    options=StatementOptions(consistency=level, max_staleness_ms=max_staleness_ms),
                    bookmark_index=self.token,
                    deadline_ms=_now(request) + DEADLINE_MS,
                )
            )

        sent_at = self.sim.timeline.now
        response = yield process, send
        if response.rows is None:
            return
        self.sim.reads += 1
        if not response.rows:
            assert level is Consistency.STALE, f"reads: {level.name} returned no rows"
            return
        value = response.rows[0][0]
        assert value <= oracle.invoked[key], f"reads: {value} exceeds the number of increments"
        if level in (Consistency.LINEARIZABLE, Consistency.QUORUM):
            assert value >= minimum, (
                f"reads: {level.name} on node {process.id} read {value} < {minimum}"
            )
        if level is not Consistency.STALE:
            known = self.seen.get(key, 0)
            assert value >= known, f"reads: {level.name} goes back from {known} to {value}"
            self.seen[key] = value
            self.token = max(self.token, response.index)
        elif response.age_ms >= 0:
            since = sent_at - int((response.age_ms * 1.05 + 5) * MS)
            minimum_at_age = oracle.acknowledged_at(key, since)
            assert value >= minimum_at_age, (
                f"reads: read {value}, but the counter was {minimum_at_age} "
                f"more than {response.age_ms} ms earlier"
            )
            assert not max_staleness_ms or response.age_ms <= max_staleness_ms + DEADLINE_MS, (
                "reads: too stale"
            )

    def _read_total(self) -> Script:
        level = self.sim.rng.choice(list(Consistency))
        process = self.sim.rng.choice(list(self.sim.processes.values()))

        def send(request: Request) -> None:
            _replica(request).read(
                Read(
                    "SELECT sum(money), count(*) FROM accounts",
                    None,
                    request,
                    options=StatementOptions(consistency=level),
                    deadline_ms=_now(request) + DEADLINE_MS,
                )
            )

        response = yield process, send
        if response.rows and response.rows[0][1]:
            total = response.rows[0][0]
            assert total == ACCOUNTS * INITIAL_BALANCE, (
                f"isolation: a read at {level.name} sees {total}"
            )

    def _random_write(self) -> Script:
        rng = self.sim.rng
        if self.sim.corrupt_node and rng.random() < 0.5:
            yield from self._write(Work.EXECUTE, encode(Statement(UPDATE_BALLAST)))
        if self.sim.mixes_builds and rng.random() < 0.7:
            sql = UPDATE_COMPUTED if rng.random() < 0.3 else INSERT_COMPUTED
            result = yield from self._write(Work.EXECUTE, encode(Statement(sql)))
            if isinstance(result, Done) and sql == INSERT_COMPUTED:
                self.sim.oracle.computed.add(result.last_insert_rowid)
        work, body = random_sql.write(rng)
        yield from self._write(work, body, random_sql.settings(rng))

    # Transactions.

    def _transfer(self) -> Script:
        """Transfer money by reading two balances and writing them back.

        If either read is stale, the total of all balances changes.
        """
        rng = self.sim.rng
        source, target = rng.sample(range(ACCOUNTS), 2)
        amount = rng.randrange(1, 20)

        def work(transaction: Transaction) -> Generator[Any, Response, bool]:
            balances = []
            for account in (source, target):
                money = yield from transaction.execute(
                    "SELECT money FROM accounts WHERE k = ?", account
                )
                if not money:
                    return False
                balances.append(money[0][0])
            if self.sim.corrupt_node and (yield from transaction.execute(UPDATE_BALLAST)) is None:
                return False
            if self.sim.mixes_builds and (yield from transaction.execute(INSERT_COMPUTED)) is None:
                return False
            new = [[balances[0] - amount, source], [balances[1] + amount, target]]
            update = "UPDATE accounts SET money = ? WHERE k = ?"
            if amount % 4 == 0:
                return (yield from transaction.execute(update, rows=new)) is not None
            for row in new:
                if (yield from transaction.execute(update, *row)) is None:
                    return False
            return True

        yield from self._transact(work)

    def _increment_in_transaction(self) -> Script:
        """Increment a counter with a read followed by a write.

        Without isolation, this pattern would lose updates.
        """
        key = self._key()
        writes_first = self.sim.rng.random() < 0.5

        def work(transaction: Transaction) -> Generator[Any, Response, bool]:
            # After a write, the query runs on the writer connection instead of a snapshot.
            if writes_first and (yield from transaction.execute("DELETE FROM seen")) is None:
                return False
            rows = yield from transaction.execute("SELECT v FROM counts WHERE k = ?", key)
            if not rows:
                return False
            new = rows[0][0] + 1
            if (
                yield from transaction.execute("UPDATE counts SET v = ? WHERE k = ?", new, key)
            ) is None:
                return False
            self.sim.oracle.invoked[key] += 1
            return True

        committed = yield from self._transact(work)
        if committed:
            self.sim.oracle.record_increment(key, self.sim.timeline.now)

    def _increment_in_thread(self) -> Script:
        """Increment a counter in steps that need the writer thread, and must each run once."""
        key = self._key()

        def work(transaction: Transaction) -> Generator[Any, Response, bool]:
            for amount in 3, -2:
                sql = "UPDATE counts SET v = v + ? WHERE k LIKE ?"
                if (yield from transaction.execute(sql, amount, key)) is None:
                    return False
            self.sim.oracle.invoked[key] += 1
            return True

        if (yield from self._transact(work, mode=LockMode.IMMEDIATE)):
            self.sim.oracle.record_increment(key, self.sim.timeline.now)

    def _order_in_transaction(self) -> Script:
        """Insert an order, and order lines that refer to the order's generated rowid.

        At the end of the simulation, the database must contain exactly the committed orders. Each
        order must have all of its lines, and the rowid that its client saw.
        """
        rng = self.sim.rng
        oracle = self.sim.oracle
        number = next(oracle.order_numbers)
        lines = rng.randint(1, 3)
        rowid = 0

        def work(transaction: Transaction) -> Generator[Any, Response, bool]:
            nonlocal rowid
            transaction.may_conflict = False
            rows = yield from transaction.execute(f"{INSERT_ORDER} RETURNING id", number, lines)
            if rows is None:
                return False
            ((rowid,),) = rows
            if (yield from transaction.execute(INSERT_LINE, rowid, number)) is None:
                return False
            others = [[rowid, number]] * (lines - 1)
            if others and (yield from transaction.execute(INSERT_LINE, rows=others)) is None:
                return False
            rows = yield from transaction.execute(
                "SELECT count(*) FROM lines WHERE number = ?", number
            )
            assert rows in (None, [[lines]]), (
                f"isolation: a transaction sees {rows} of its {lines} rows"
            )
            return rows is not None

        if (yield from self._transact(work)):
            oracle.orders.append([rowid, number, lines])

    def _random_transaction(self) -> Script:
        rng = self.sim.rng

        def work(transaction: Transaction) -> Generator[Any, Response, bool]:
            transaction.may_fail = True
            for _ in range(rng.randrange(1, 6)):
                response = yield from transaction.step(
                    random_sql.step(rng), timeout_ms=random_sql.timeout_ms(rng)
                )
                if response.result is None:
                    return False
            return True

        yield from self._transact(work, random_sql.settings(rng))

    def _transact(
        self,
        work: Callable[[Transaction], Any],
        settings: Settings = Settings.FOREIGN_KEYS,
        mode: LockMode | None = None,
    ) -> Generator[Any, Response, bool]:
        process = self.sim.leader()
        if process is None:
            return False
        transaction = Transaction(self, process, settings, mode or self.sim.rng.choice(MODES))
        succeeded = yield from work(transaction)
        if not succeeded or self.sim.rng.random() < 0.1:
            yield from transaction.rollback()
            return False
        committed = yield from transaction.commit()
        if committed:
            self.sim.transactions += 1
        if transaction.mode is LockMode.CONCURRENT:
            self.sim.concurrent_commits[transaction.describe_commit(committed=committed)] += 1
        return committed


@dataclass(eq=False)
class Transaction:
    """An interactive transaction.

    The transaction is bound to one node, and is aborted if that node restarts.
    """

    client: Client
    process: Process
    settings: Settings
    mode: LockMode
    may_fail: bool = False
    """Whether SQL errors are expected from the statements or the COMMIT, because the statements are
    random.
    """
    may_conflict: bool = True
    """Whether other clients' writes can change this transaction's results.

    Schema changes are not considered.
    """
    transaction: ScheduledTransaction | None = None
    incarnation: int = 0

    def execute(
        self, sql: str, *parameters: int, rows: list[list[Any]] | None = None
    ) -> Generator[Any, Response, list[list[Any]] | None]:
        """Execute a statement, once per item of `rows` if given.

        Return the result rows, or None if the transaction can't continue.
        """
        many = Many(sql, rows or [])
        statements = [ExecuteMany(many, encode(many))] if rows else [Statement(sql, [*parameters])]
        response = yield from self.step(statements, reads=sql.startswith("SELECT"))
        if response.rows is not None:
            return response.rows
        if isinstance(response.result, Done):
            return response.result.rows or []
        assert not isinstance(response.result, Failed), f"transactions: {sql}: {response.result}"
        return None

    def step(
        self,
        statements: list[Statement] | list[ExecuteMany],
        *,
        reads: bool = False,
        timeout_ms: int = DEADLINE_MS,
    ) -> Generator[Any, Response, Response]:
        """Send one request in the transaction, and begin the transaction if necessary."""

        def send(request: Request) -> None:
            replica = _replica(request)
            if self.transaction is None:
                if not replica.leads:
                    request.rejected(ErrorCode.NOT_LEADER, "")
                    return
                self.incarnation = request.process.incarnation
                self.transaction = replica.scheduler.begin(self.settings, mode=self.mode)
            if self._reject_if_restarted(request):
                return
            sql = statements[0].sql
            deadline = _now(request) + timeout_ms
            parameters = getattr(statements[0], "parameters", None)
            read = Read(sql, parameters, request, deadline_ms=deadline) if reads else None
            request.step = TransactionRequest(statements, request, deadline)
            self.transaction.execute(request.step, read)

        yield from self._pause()
        return (yield from self._request(send))

    def _pause(self) -> Script:
        if self.mode is LockMode.CONCURRENT:
            yield self.client.sim.rng.randrange(1, MAX_PAUSE_US)

    def _request(self, send: Callable[[Request], None]) -> Generator[Any, Response, Response]:
        response = yield self.process, send
        self._error_code = response.error_code
        if response.error_code is ErrorCode.SERIALIZATION and not self.may_conflict:
            assert response.message == SCHEMA_CHANGED.message, f"rowids: {response.message}"
        return response

    def _reject_if_restarted(self, request: Request) -> bool:
        if request.process.incarnation != self.incarnation:
            request.rejected(ErrorCode.TRANSACTION_ABORTED, "")
            return True
        return False

    def rollback(self) -> Script:
        """Roll back the transaction, if its node has not restarted."""

        def send(request: Request) -> None:
            if self.transaction is not None and request.process.incarnation == self.incarnation:
                self.transaction.rollback()
            request.rejected(ErrorCode.TRANSACTION_ABORTED, "")

        yield self.process, send

    def commit(self) -> Generator[Any, Response, bool]:
        """Commit, and return whether the transaction was applied.

        If the outcome is unknown, query the cluster until the outcome is known.
        """
        client = self.client
        client.sequence += 1
        sequence = client.sequence

        def write(request: Request, kind: CommandKind) -> Write:
            return Write(
                kind,
                b"",
                request,
                session=client.session,
                sequence=sequence,
                acknowledged=client.acknowledged,
                deadline_ms=_now(request) + DEADLINE_MS,
            )

        def send(request: Request) -> None:
            if not self._reject_if_restarted(request):
                assert self.transaction is not None
                self.transaction.commit(write(request, CommandKind.WRITE))

        yield from self._pause()
        rng = client.sim.rng
        if self.mode is LockMode.CONCURRENT and rng.random() < DEPOSE_PROBABILITY:
            client.sim.timeline.after(rng.randrange(1, 3 * MS), client.sim.depose_leader)
        response = yield from self._request(send)
        while not isinstance(response.result, Done | Failed):
            rolled_back = (
                ErrorCode.TRANSACTION_ABORTED,
                ErrorCode.TRANSACTION_TIMEOUT,
                ErrorCode.SERIALIZATION,
            )
            if response.error_code in (*rolled_back, ErrorCode.NOT_LEADER):
                is_definite = response.error_code is not ErrorCode.NOT_LEADER
                if is_definite and sequence not in self._queried_sequences:
                    return False  # The sequence number never reached the log.
            self._queried_sequences.add(sequence)
            yield client.sim.rng.randrange(1, 60) * MS
            response = yield (
                client._choose_node(),
                lambda request: _replica(request).write(write(request, CommandKind.QUERY_OUTCOME)),
            )
        client.acknowledged = sequence
        client.token = max(client.token, response.index)
        if isinstance(response.result, Failed):
            if response.result.error_code is not ErrorCode.NOT_APPLIED:
                assert self.may_fail, f"commit: {response.result}"
                yield from self.rollback()
            return False
        return True

    def describe_commit(self, *, committed: bool) -> str:
        """Return a label for the outcome of the COMMIT, for use in the statistics."""
        if self._queried_sequences:
            return "unknown and applied" if committed else "unknown and not applied"
        if self._error_code is ErrorCode.SERIALIZATION:
            return "conflicted"
        return "succeeded" if committed else "aborted"

    _queried_sequences: set[int] = field(default_factory=set)
    _error_code: ErrorCode | None = None
    """The error code of the latest response."""


def _replica(request: Request) -> Any:
    assert request.process.replica is not None
    return request.process.replica


def _now(request: Request) -> int:
    return request.process.clock.now()
