"""Decides which reads run on the local replica, and what happens if the replica declines a read.

Session and stale reads outside a transaction are tried locally first (`replica`). A declined read
continues as follows:

- If the node is behind, the driver asks the node to catch up, and tries once more. Sending the
  query to the leader instead would advance the bookmark. Under constant writes, a follower would
  then stay behind the bookmark forever.
- Any other query goes to the cluster.
"""

import os
from contextlib import suppress
from typing import Final

from raftsql_common import routing
from raftsql_common.frames import Page
from raftsql_common.stored_types import Settings
from raftsql_driver.errors import Error, QueryCancelled
from raftsql_driver.execution.cursor_base import AnyCursor
from raftsql_driver.failover import retries
from raftsql_driver.functions.executor import FunctionExecutor
from raftsql_driver.local.replica import Cause, Declined, LocalQuery, LocalRows, shared_replica
from raftsql_driver.sql import conversion, statements
from raftsql_driver.sql.conversion import Parameters
from raftsql_driver.state import ConnectionState, Overrides
from raftsql_driver.steps import Compute, Request, Steps
from raftsql_driver.transactions.control import TransactionControl

CATCH_UP_MS: Final = 500
"""Maximum time to wait for the local node to catch up, before the driver uses another node."""

AVOID_SECONDS: Final = 2.0
"""Time for which the driver stops waiting for the local node after the node failed to catch up."""

MAX_SQL_LENGTH: Final = 1 << 20
"""Maximum length of a local query in characters. Nodes enforce the limits for longer queries."""

_LEVELS: Final = ("session", "stale")

_QUERY_KEYWORDS: Final = frozenset({"SELECT", "VALUES", "WITH"})

_CASE_SENSITIVE_LIKE: Final = int(Settings.CASE_SENSITIVE_LIKE)

_PROBE: Final = conversion.pack("SELECT 1", None)


class LocalExecutor(FunctionExecutor):
    """The executor of a connection that has the `replica` option."""

    may_intercept = True

    def __init__(self, state: ConnectionState, transactions: TransactionControl) -> None:
        """Check the directory. Raises InterfaceError if it can't be used."""
        super().__init__(state, transactions)
        self._cluster_id = state.cluster.cluster_id
        """The ID of the cluster to which the replica must belong."""
        directory = state.address.replica
        if state.address.database != routing.MAIN:
            directory = os.path.join(directory, routing.DIRECTORY, self._cluster_id)
        self._replica = shared_replica(directory)
        self._latest: LocalQuery | None = None
        self._replica.check(self._cluster_id)

    def intercepts(self, sql: str, overrides: Overrides) -> bool:
        is_weak = (overrides.consistency or self.state.consistency) in _LEVELS
        if is_weak and self.transactions.current is None and statements.cached_traits(sql).reads:
            return True
        return super().intercepts(sql, overrides)

    def execute(
        self, cursor: AnyCursor, sql: str, parameters: Parameters | None, overrides: Overrides
    ) -> Steps[None]:
        state = self.state
        if not cursor._closed and (query := self._query(sql, parameters, overrides)):
            cursor._reset_result()
            read = Compute(self._replica.read, (query,), self._replica.read_async)
            outcome = yield read
            is_behind = type(outcome) is Declined and outcome.cause is Cause.BEHIND
            if is_behind and (yield from self._catch_up(query)):
                outcome = yield read
            if type(outcome) is LocalRows:
                state.advance_bookmark(outcome.index)
                state.node = outcome.node
                state.local_reads += 1
                cursor.is_local = True
                cursor._set_rows(outcome.columns, outcome.rows, state.last_rowid)
                state.trace_statement(sql)
                return
            if query.is_cancelled:
                raise QueryCancelled("the statement was canceled")
            if outcome.cause is not Cause.FAILED:
                self._avoid_local_node(self._replica.node_id)
        yield from super().execute(cursor, sql, parameters, overrides)

    def _query(
        self, sql: str, parameters: Parameters | None, overrides: Overrides
    ) -> LocalQuery | None:
        """Return the query for a statement, or None if the statement must go to the cluster."""
        state = self.state
        level = overrides.consistency or state.consistency
        if (
            level not in _LEVELS
            or state.closed
            or state.limits
            or state.settings & _CASE_SENSITIVE_LIKE
            or type(sql) is not str
            or len(sql) > MAX_SQL_LENGTH
        ):
            return None
        traits = statements.statement_traits(sql)
        is_query = traits.is_passthrough and traits.keyword in _QUERY_KEYWORDS
        if not (is_query and self.transactions.is_lone_query(traits)):
            return None
        features = self.features
        # The file's indexes were built with the nodes' functions, so an override can't use them.
        if (features.overrides or features.has_time_zone) and (
            features.may_need and features.may_need(sql)
        ):
            return None
        is_stale = level == "stale"
        min_index = 0 if is_stale else state.seen_index
        max_staleness = state.max_staleness_ms() / 1000 if is_stale and state.max_staleness else 0
        self._latest = query = LocalQuery(
            cluster=self._cluster_id,
            sql=sql,
            parameters=conversion.parameters(sql, parameters),
            callbacks=features.added,
            min_index=min_index,
            max_staleness=max_staleness,
            deadline=state.deadline(overrides.timeout),
            statement_timeout_ms=state.timeouts.statement_ms,
        )
        return query

    def interrupt(self) -> None:
        if self._latest is not None:
            self._latest.is_cancelled = True
        super().interrupt()

    def _avoid_local_node(self, node_id: int) -> None:
        """Send session reads to the leader, if they currently go to the local node.

        If the local node is partitioned, a session read would wait there until its timeout.
        """
        routes = self.state.cluster.state.routes
        if self.state.cluster.node_ids.get(routes.home) == node_id:
            routes.home = routes.write_node(self.state.cluster.state.clock())

    def _catch_up(self, query: LocalQuery) -> Steps[bool]:
        """Wait briefly until the local node has the data that a query needs.

        Return False on failure.
        """
        replica = self._replica
        clock = self.state.cluster.state.clock
        status = replica.serving_status(self._cluster_id)
        now = clock()
        if status is None or now < replica.avoided_until:
            return False
        deadline = min(query.deadline, now + CATCH_UP_MS / 1000)
        level = "stale" if query.max_staleness else "session"
        run = self.state.make_run(_PROBE, Overrides(consistency=level))
        run.id = retries.next_id()
        run.timeout_ms = retries.budget_ms(deadline - now)
        run.token = query.min_index
        with suppress(Error):  # If the handshake fails, another node may accept it.
            if type((yield Request(status.address, run, deadline))) is Page:
                return True
        replica.avoided_until = clock() + AVOID_SECONDS
        return False
