"""Decides which reads run on the local replica, and what happens if the replica declines a read.

Session and stale reads outside a transaction are tried locally first (`replica`). A declined read
continues as follows:

- If the node is behind, the driver asks the node to catch up, and tries once more. Sending the
  query to the leader instead would advance the bookmark. Under constant writes, a follower would
  then stay behind the bookmark forever.
- If the query needs a Python function, no node can run it. The driver retries the query locally
  until the timeout.
- Any other query goes to the cluster.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from raftsql_common.frames import Page, Settings
from raftsql_common.tokens import tokenize
from raftsql_driver.connection.cursor_base import AnyCursor
from raftsql_driver.connection.execution import ExecuteArguments, StatementExecution
from raftsql_driver.errors import Error, NotSupportedError, QueryCancelled, Unavailable
from raftsql_driver.local.query import Cause, Declined, LocalQuery, LocalRows
from raftsql_driver.network import generators
from raftsql_driver.sql import conversion, statements
from raftsql_driver.steps import Pause, Request, Steps

if TYPE_CHECKING:
    from raftsql_driver.local.replica import Replica

CATCH_UP_MS: Final = 500
"""Maximum time to wait for the local node to catch up, before the driver uses another node."""

AVOID_SECONDS: Final = 2.0
"""Time for which the driver stops waiting for the local node after the node failed to catch up."""

RETRY_SECONDS: Final = 0.05
"""Interval between the attempts of a query that can run only locally."""

MAX_SQL_LENGTH: Final = 1 << 20
"""Maximum length of a local query in characters. Nodes enforce the limits for longer queries."""

_QUERY_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "WITH"})

_CASE_SENSITIVE_LIKE: Final = int(Settings.CASE_SENSITIVE_LIKE)

_PROBE: Final = conversion.pack("SELECT 1", None)


class LocalReads(StatementExecution):
    """Adds local reads and the read barrier to a connection."""

    _replica: Replica | None = None
    _cluster_id = ""
    """The ID of the cluster to which the replica must belong."""
    local_reads: int = 0
    """The number of reads that have run in this process, on the database of `replica`."""

    def _attach_replica(self) -> None:
        """Check and start using the directory of the `replica` option, if it is set."""
        if self._address.replica:
            from raftsql_driver.local.replica import shared_replica  # This import requires APSW.

            replica = shared_replica(self._address.replica)
            self._cluster_id = self._cluster.cluster_id
            replica.check(self._cluster_id)
            self._replica = replica

    def _local_query(self, cursor: AnyCursor, *arguments: *ExecuteArguments) -> LocalQuery | None:
        """Return the query for a statement, or None if the statement must go to the cluster."""
        sql, parameters, consistency, timeout = arguments
        level = consistency or self.consistency
        if (
            (level != "session" and level != "stale")
            or self._transaction is not None
            or self._queue is not None
            or self._closed
            or cursor._closed
            or self._limits
            or self._settings & _CASE_SENSITIVE_LIKE
            or type(sql) is not str
            or len(sql) > MAX_SQL_LENGTH
        ):
            return None
        traits = statements.statement_traits(sql)
        if not (traits.reads and traits.is_plain and traits.keyword in _QUERY_KEYWORDS):
            return None
        if cursor._is_used:
            cursor._reset_result()
        is_stale = level == "stale"
        min_index = 0 if is_stale else self._seen_index
        max_staleness = self._max_staleness_ms() / 1000 if is_stale and self.max_staleness else 0
        statement_timeout_ms = 0 if self._timeouts is None else self._timeouts.statement_ms
        self._latest_local = query = LocalQuery(
            self._replica,
            self._cluster_id,
            sql,
            conversion.parameters(sql, parameters),
            self._callbacks,
            min_index,
            max_staleness,
            self._deadline(timeout),
            statement_timeout_ms,
        )
        return query

    def _store_local(self, cursor: AnyCursor, query: LocalQuery, result: LocalRows) -> None:
        """Give a local read's result to its cursor, and update the connection's state."""
        self._advance_bookmark(result.index)
        self._node = result.node
        self.local_reads += 1
        cursor._set_local_result(result, self._last_rowid)
        if self._trace is not None:
            self._trace(query.sql)

    def _retry_local(self, query: LocalQuery, outcome: Any) -> Steps[LocalRows | None]:
        """Retry a declined read locally. Return None if the query must go to the cluster."""
        while True:
            if outcome.cause is Cause.BEHIND and (yield from self._catch_up(query)):
                outcome = yield query
            if type(outcome) is LocalRows:
                return outcome
            if query.is_cancelled:
                raise QueryCancelled("the statement was canceled")
            if not (callback := _needed_callback(query)):
                if outcome.cause is not Cause.FAILED:
                    self._avoid_local_node(query.replica.node_id)
                return None
            is_late = self._cluster.state.clock() + RETRY_SECONDS >= query.deadline
            if outcome.cause is Cause.FAILED or is_late:
                raise _only_local_error(callback, outcome)
            yield Pause(RETRY_SECONDS)
            if type(outcome := (yield query)) is LocalRows:
                return outcome

    def _avoid_local_node(self, node_id: int) -> None:
        """Send session reads to the leader, if they currently go to the local node.

        If the local node is partitioned, a session read would wait there until its timeout.
        """
        routes = self._cluster.state.routes
        if self._cluster.node_ids.get(routes.home) == node_id:
            routes.home = routes.write_node(self._cluster.state.clock())

    def _catch_up(self, query: LocalQuery) -> Steps[bool]:
        """Wait briefly until the local node has the data that a query needs.

        Return False on failure.
        """
        replica, clock = query.replica, self._cluster.state.clock
        status, now = replica.serving_status(self._cluster_id), clock()
        if status is None or now < replica.avoided_until:
            return False
        deadline = min(query.deadline, now + CATCH_UP_MS / 1000)
        run = self._make_run(_PROBE, "stale" if query.max_staleness else "session")
        run.id, run.timeout_ms = generators.next_id(), generators.budget_ms(deadline - now)
        run.token = query.min_index
        with suppress(Error):  # If the handshake fails, another node may accept it.
            if type((yield Request(status.address, run, deadline))) is Page:
                return True
        replica.avoided_until = clock() + AVOID_SECONDS
        return False

    def _read_barrier(self, timeout: float | None) -> Steps[None]:
        """Advance the bookmark to the log index of a linearizable read."""
        self._check_open()
        run = self._make_run(_PROBE, "quorum" if self.consistency == "quorum" else "linearizable")
        result = yield from generators.read(self._cluster.state, run, self._deadline(timeout))
        self._advance_bookmark(result.index)


def _needed_callback(query: LocalQuery) -> str:
    """Describe a Python function or collation that a query uses, or return an empty string."""
    if not query.callbacks:
        return ""
    keys = [token.key for token in tokenize(query.sql)]
    pairs = set(pairwise(keys))
    for kind, name, _ in query.callbacks:
        if ((name, "(") if kind == "function" else ("COLLATE", name)) in pairs:
            return f"{kind} {name.lower()!r}"
    return ""


def _only_local_error(callback: str, declined: Declined) -> Exception:
    """Return the error for a declined query that can't go to the cluster."""
    if declined.error is not None:
        return declined.error
    problem = f"the query needs the Python {callback}, so it can run only as a local read"
    if declined.cause is Cause.FAILED:
        return NotSupportedError(
            f"{problem}, but it is not eligible: {declined.reason}; change the query, or compute"
            " the result in the application"
        )
    return Unavailable(f"{problem}, but {declined.reason}; check the status of the local node")
