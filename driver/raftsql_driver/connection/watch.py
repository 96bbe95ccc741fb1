"""The part of a watch that blocking and asyncio code share, without any I/O.

A watch long-polls a node for the changes after a position. The position is the watch's only state.
A watch can therefore resume on another node, or in another process that has stored the position.
"""

from collections import deque
from datetime import UTC, datetime
from typing import Any, Final, Literal, NamedTuple

from msgspec import json

from raftsql_common import frames
from raftsql_driver.errors import InvalidType
from raftsql_driver.execution.cursor_base import HasState
from raftsql_driver.failover.retries import Retries, next_id, unpack_result
from raftsql_driver.steps import Request, Steps

WAIT_S: Final = 10.0
"""Seconds after which a node responds with its current position, even if there are no changes."""


class Change(NamedTuple):
    """A change to one row, or to a table's definition."""

    kind: Literal["insert", "update", "delete", "schema"]
    """The type of change."""
    table: str
    """The name of the table."""
    old: dict[str, Any] | None
    """The row before the change, by column name, or None for an insert. For a schema change, the
    value is `{"sql": definition}`, or None if the table was created."""
    new: dict[str, Any] | None
    """The row after the change, by column name, or None for a delete. For a schema change, the
    value is `{"sql": definition}`, or None if the table was dropped."""


class Changes(list[Change]):
    """A list of the changes that one transaction made, in order.

    A watch occasionally yields an empty list, to report that its position has advanced.
    """

    __module__ = "raftsql"

    def __init__(self, position: str, time: datetime | None, changes: list[Any]) -> None:
        super().__init__(Change(*change) for change in changes)
        self.position: str = position
        """The position after this transaction. To resume from here, pass the position to `watch()`
        as `since`."""
        self.time: datetime | None = time
        """The time of the transaction by the cluster's clock, or None if the list is empty."""

    def json(self) -> bytes:
        """Encode the changes as JSON.

        Returns:
            One line of JSON with the keys `position`, `time` and `changes`. A BLOB value is encoded
                as `{"blob": base64}`.
        """
        changes = [
            {"kind": kind, "table": table, "old": _json_row(old), "new": _json_row(new)}
            for kind, table, old, new in self
        ]
        return json.encode({"position": self.position, "time": self.time, "changes": changes})


def _json_row(row: dict[str, Any] | None) -> dict[str, Any] | None:
    return row and {
        name: {"blob": value} if type(value) is bytes else value for name, value in row.items()
    }


class BaseWatch[ConnectionT: HasState]:
    """Fetches the changes after a position, and returns them one transaction at a time."""

    def __init__(
        self,
        connection: ConnectionT,
        tables: tuple[str, ...],
        since: str | None,
        columns: list[str] | None,
    ) -> None:
        if since is not None and not isinstance(since, str):
            raise InvalidType(f"invalid position: since={since!r}; expected a str")
        self.position: str | None = since
        """The position after the last changes that were yielded, or None before the watch
        starts."""
        self._connection = connection
        self._tables = list(tables)
        self._columns = list(columns or ())
        self._buffered: deque[Changes] = deque()
        self._node = ""
        """The node that was polled last."""

    def _next(self) -> Steps[Changes]:
        """Return the changes of the next transaction."""
        while not self._buffered:
            before = self.position
            response = yield from self._poll()
            for position, clock_ms, changes in frames.decode_commits(response.commits):
                time = datetime.fromtimestamp(clock_ms / 1000, UTC)
                self._buffered.append(Changes(position, time, changes))
            if not self._buffered and before is None:
                self.position = response.position
            elif not self._buffered and response.position != before:
                self._buffered.append(Changes(response.position, None, []))
        changes = self._buffered.popleft()
        self.position = changes.position
        return changes

    def _begin(self) -> Steps[None]:
        """Fetch the current position, so that all later commits are reported."""
        self.position = (yield from self._poll()).position

    def _choose_node(self, *, has_failed: bool) -> str:
        """Return the home node, or try the nodes in turn if it knows no leader.

        Such a node may be cut off. It stays the home node, because it can still serve stale reads.
        """
        cluster = self._connection._state.cluster
        routes = cluster.state.routes
        if not cluster.knows_no_leader(routes.home):
            return routes.home
        node = self._node or routes.home
        if has_failed or cluster.knows_no_leader(node):
            return routes.node_after(node, cluster.state.clock())
        return node

    def _poll(self) -> Steps[frames.Changes]:
        state = self._connection._state
        cluster = state.cluster.state
        retries = Retries(cluster, state.deadline(None) + WAIT_S, idempotent=True)
        while True:
            state.check_open()
            frame = frames.Watch(
                next_id(), self.position, self._tables, self._columns, int(WAIT_S * 1000)
            )
            self._node = self._choose_node(has_failed=retries.attempts > 0)
            request = Request(self._node, frame, state.deadline(None) + WAIT_S)
            outcome = yield request
            if type(outcome) is frames.Changes:
                return outcome
            if type(outcome) is frames.Result:
                unpack_result(request, outcome)
            yield retries.next_pause(request, outcome)
