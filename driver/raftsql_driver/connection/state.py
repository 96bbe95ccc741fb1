"""The state of a connection, shared by the blocking and asyncio classes.

A connection has no socket of its own, and the nodes keep no state for it outside a transaction. The
driver therefore stores what SQLite would store for a connection, such as the PRAGMA settings and
the last rowid, and sends that state with every statement. As a result, a connection survives a
failover.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftsql_common.frames import Interrupt, Run, Settings, Work
from raftsql_driver import conninfo
from raftsql_driver.connection import timeouts
from raftsql_driver.conninfo import ConnInfo, ConsistencyLevel, IsolationLevel, Options
from raftsql_driver.constants import LEGACY_TRANSACTION_CONTROL
from raftsql_driver.errors import DataError, ProgrammingError, TransactionLost, public_name
from raftsql_driver.local.query import NO_CALLBACKS, LocalQuery
from raftsql_driver.network import generators
from raftsql_driver.network.cluster import BaseCluster
from raftsql_driver.network.generators import StatementResult
from raftsql_driver.rows import RowFactory
from raftsql_driver.sql.statements import StatementTraits
from raftsql_driver.steps import Send
from raftsql_driver.transactions.transaction import SERIALIZABLE, RemoteTransaction

MAX_BODY_BYTES: Final = 64 << 20
"""Maximum size of a request's body. The driver rejects a larger request without sending it."""

DEFAULT_SETTINGS: Final = int(Settings.FOREIGN_KEYS)

_BOOKMARK_PREFIX: Final = "raftsql:1:"

_MAX_INDEX_DIGITS: Final = 18
"""Maximum number of digits in a bookmark's log index. A bookmark may come from an untrusted source
such as a cookie, and a larger index would not fit in a frame."""


class _FalsyInt(int):
    def __bool__(self) -> bool:
        return False


_LEGACY_WITHOUT_AUTOCOMMIT: Final = _FalsyInt(LEGACY_TRANSACTION_CONTROL)
"""The falsy -1 that `autocommit` returns in sqlite3's legacy mode while autocommit is off.

Code written for sqlite3 compares `autocommit` with -1. Other code tests `autocommit` as a boolean
to decide whether a commit is needed.
"""


class ConnectionState:
    """A connection's settings, counters and open transaction."""

    def __init__(self, address: ConnInfo, cluster: BaseCluster, options: Options[Any, Any]) -> None:
        self.row_factory: RowFactory[Any] | None = options.get("row_factory")
        """The row factory for new cursors. If it is None, rows are tuples."""
        self.timeout: float = address.timeout
        """Maximum duration of a call in seconds, including retries. If the connection sets
        `statement_timeout`, the driver adds that value to this timeout."""
        self.max_staleness: float = address.max_staleness
        """Maximum age in seconds of the data that a stale read may return, or 0 for no limit."""
        self.consistency: ConsistencyLevel = address.consistency
        """The default consistency level of reads. A cursor or an `execute()` call can override the
        default."""
        self.text_factory: Callable[[bytes], Any] = str
        """The function that converts TEXT values in rows. The function receives each value as UTF-8
        bytes."""
        self._address = address
        self._cluster = cluster
        self._timeouts = timeouts.from_options(address)
        self._detect_types = options.get("detect_types", 0)
        self._autocommit = address.autocommit
        self._legacy_autocommit = options.get("isolation_level", "") is None
        """Whether `isolation_level` was set to None, which enables autocommit unless `autocommit`
        was set explicitly."""
        self._is_autocommit_explicit = (
            options.get("autocommit") in (True, False)
            or self._autocommit != self._legacy_autocommit  # The URL has set it.
        )
        self._isolation_level = address.isolation_level
        self._settings = DEFAULT_SETTINGS
        """The `Settings` bits that are sent with each statement."""
        self._seen_index = 0
        """The highest log index whose effects this connection has seen."""
        self._last_rowid = 0
        self._changes = 0
        self._total_changes = 0
        self._transaction: RemoteTransaction | None = None
        self._callbacks = NO_CALLBACKS
        """The registered Python functions and collations. A registration replaces the mapping."""
        self._node = ""
        self._latest: Run | None = None
        """The request for the most recent statement, which `interrupt` cancels."""
        self._latest_local: LocalQuery | None = None
        self._closed = True  # A subclass clears this after registering with the cluster.

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Raise sqlite3's error if a subclass didn't call `__init__`."""
            if "_cluster" not in self.__dict__:
                raise ProgrammingError("Base Connection.__init__ not called.")
            raise AttributeError(f"{public_name(self)} has no attribute {name!r}")

    def __repr__(self) -> str:
        if self.__dict__.get("_closed", True):
            return f"<{public_name(self)} closed>"
        state = "in transaction" if self.in_transaction else "idle"
        return f"<{public_name(self)} {state} at {self.node}>"

    @property
    def autocommit(self) -> int:
        """Whether each statement outside an explicit transaction is committed immediately.

        As in sqlite3, the value equals `LEGACY_TRANSACTION_CONTROL` until you set this attribute.
        Until then, `isolation_level` determines the mode, and the value is truthy only in
        autocommit mode.
        """
        if self._is_autocommit_explicit:
            return self._autocommit
        return LEGACY_TRANSACTION_CONTROL if self._autocommit else _LEGACY_WITHOUT_AUTOCOMMIT

    @property
    def isolation_level(self) -> IsolationLevel | None:
        """The rule for beginning transactions implicitly, or None in autocommit mode."""
        return None if self._autocommit else self._isolation_level

    @property
    def _is_legacy(self) -> bool:
        """Whether transactions begin implicitly at the first write, as in sqlite3."""
        return not self._autocommit and self._isolation_level not in SERIALIZABLE

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self._transaction is not None

    @property
    def transaction_lost(self) -> bool:
        """Whether the cluster has rolled back the open transaction.

        If so, every statement raises an error until you call `rollback()`.
        """
        return self._transaction is not None and self._transaction.lost is not None

    @property
    def node(self) -> str:
        """The address of the node that ran the last statement, as host:port.

        Before the first statement, this is `read_node`.
        """
        return self._node or self.read_node

    @property
    def node_id(self) -> int | None:
        """The ID of the node at `node`, or None if the driver hasn't connected to it yet."""
        return self._cluster.node_ids.get(self.node)

    @property
    def read_node(self) -> str:
        """The address of the node that serves session and stale reads, as host:port.

        The driver uses the first reachable node in the URL, and switches to another node after a
        failure.
        """
        return self._cluster.state.routes.home

    @property
    def total_changes(self) -> int:
        """The number of rows that this connection has inserted, updated or deleted."""
        return self._total_changes

    @property
    def closed(self) -> bool:
        """Whether the connection is closed."""
        return self._closed

    @property
    def bookmark(self) -> str:
        """An opaque string that identifies the newest state that this connection has seen.

        You can assign the bookmark to another connection, even in another process. Session reads on
        the other connection then see this state or a newer state. Assigning an older bookmark has
        no effect.

        Raises:
            ProgrammingError: The assigned value is not a bookmark of this cluster.
        """
        welcome = self._cluster.welcome
        return f"{_BOOKMARK_PREFIX}{self._seen_index}:{welcome.cluster if welcome else ''}"

    @bookmark.setter
    def bookmark(self, bookmark: str) -> None:
        head, _, rest = str(bookmark).partition(_BOOKMARK_PREFIX)
        index, _, cluster = rest.partition(":")
        if head or not index.isdecimal() or len(index) > _MAX_INDEX_DIGITS:
            raise ProgrammingError(
                f"invalid bookmark: {bookmark!r}; use the value of connection.bookmark"
            )
        welcome = self._cluster.welcome
        if cluster and welcome is not None and welcome.cluster != cluster:
            raise ProgrammingError("the bookmark belongs to another cluster")
        self._advance_bookmark(int(index))

    def _advance_bookmark(self, index: int) -> None:
        # With max(), another thread could run before the assignment, and its index could be lost.
        if index > self._seen_index:
            self._seen_index = index

    def _check_open(self) -> None:
        if self._closed:  # This lookup also raises if `__init__` wasn't called.
            raise ProgrammingError("Cannot operate on a closed database; open a new connection.")

    @property
    def _call_timeout(self) -> float:
        """The default timeout of a call in seconds: `timeout` plus any statement timeout."""
        if self._timeouts is None:
            return self.timeout
        return self.timeout + self._timeouts.statement_ms / 1000

    def _raise_timeouts(self) -> Callable[[], None]:
        """Increase the timeouts for a migration, and return a function that restores them."""
        previous, self._timeouts = self._timeouts, timeouts.for_migration(self._timeouts)
        return partial(setattr, self, "_timeouts", previous)

    def _deadline(self, timeout: float | None) -> float:
        seconds = self._call_timeout if timeout is None else timeout
        if not seconds > 0:
            raise ProgrammingError(
                f"invalid timeout: {seconds!r}; expected a positive number of seconds"
            )
        return self._cluster.state.clock() + min(seconds, generators.MAX_TIMEOUT_S)

    def _make_run(self, body: bytes, consistency: str | None, work: int = Work.EXECUTE) -> Run:
        """Return a request that carries the connection's settings and counters."""
        if len(body) > MAX_BODY_BYTES:
            raise DataError(
                f"statement too large: the SQL and its parameters total {len(body)} bytes (the"
                f" maximum is {MAX_BODY_BYTES}); send fewer rows in each statement, or split a"
                " large value into chunks and write each chunk to its own row"
            )
        self._latest = run = Run(
            id=0,
            work=work,
            body=body,
            settings=self._settings,
            consistency=conninfo.LEVELS[consistency or self.consistency],
            token=self._seen_index,
            max_staleness_ms=self._max_staleness_ms() if self.max_staleness else 0,
            last_insert_rowid=self._last_rowid,
            changes=self._changes,
            total_changes=self._total_changes,
            timeouts=self._timeouts,
        )
        return run

    def _max_staleness_ms(self) -> int:
        if not 0 <= self.max_staleness < generators.MAX_TIMEOUT_S:
            raise ProgrammingError(
                f"invalid max_staleness: {self.max_staleness!r}; expected a non-negative number of"
                " seconds"
            )
        return max(1, int(self.max_staleness * 1000))  # 0 would mean no limit.

    def _record(self, traits: StatementTraits, result: StatementResult) -> None:
        """Update the bookmark and SQLite's counters from a statement's result."""
        self._node = result.node
        if result.index > self._seen_index:
            self._seen_index = result.index
        done = result.done
        # `changes` is negative for a script that contains no INSERT, UPDATE or DELETE.
        if done is not None and traits.counts and done.changes >= 0:
            self._changes, added = done.counted or (done.changes, done.changes)
            self._total_changes += added
            # There is no rowid if an upsert updated a row, or if the table is WITHOUT ROWID.
            if traits.inserts and done.changes and done.last_insert_rowid:
                self._last_rowid = done.last_insert_rowid

    def _interrupt(self) -> None:
        """Send a request to cancel the latest statement to every connected node.

        Nodes that are not running the statement ignore the request.
        """
        self._check_open()
        if self._latest_local is not None:
            self._latest_local.is_cancelled = True
        if self._latest is not None:
            for node, stream in list(self._cluster.streams.items()):
                self._cluster.send(Send(node, Interrupt(self._latest.id), stream.serial))

    def _abandon(self, transaction: RemoteTransaction) -> None:
        """Roll back a transaction without waiting.

        If another thread is still opening the transaction, that thread performs the rollback after
        the node has responded.
        """
        transaction.lost = transaction.lost or TransactionLost("the connection was closed")
        if transaction.open:
            self._cluster.send(transaction.abort())

    def _close_now(self) -> None:
        """Close the connection without waiting, even if another thread owns its transaction."""
        if self._transaction is not None:
            self._abandon(self._transaction)
        if not self._closed:  # Two threads or tasks may close the connection concurrently.
            self._closed = True
            self._cluster.release()

    def __del__(self) -> None:
        if not self.__dict__.get("_closed", True):  # The constructor may have failed.
            try:  # noqa: SIM105 - module globals such as `suppress` may be gone at shutdown
                self._cluster.defer(self._close_now)
            except Exception:  # The event loop is closed, or the interpreter is shutting down.
                pass


ConnectionT = TypeVar("ConnectionT", bound=ConnectionState, covariant=True)
