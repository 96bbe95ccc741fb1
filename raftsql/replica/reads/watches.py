"""Serves change feeds by long polling.

A client requests the changes after a position, and polls again after it has processed the response.
The node buffers nothing for a client, so a slow client costs no memory. If the client falls so far
behind that its changes have expired, it receives an error. Any node that has applied an entry can
serve its changes.

Polls are served in time slices, so many watchers delay other work but never block it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from time import perf_counter
from typing import Final, Protocol

import apsw
import msgspec

from raftsql.engine.changes import (
    RETENTION_MS,
    ChangeFilter,
    Watched,
    changes_lost,
    changes_since,
    filter_error,
    parse_position,
    permission_error,
)
from raftsql.engine.queries.reader import FatalReadError, ReadBusy, ReadCancelled
from raftsql.engine.sqlite import system_tables
from raftsql.replica.reads.readers import OpenDatabase, SchemaNotLoaded
from raftsql.replica.replica import Replica
from raftsql.replica.requests import CommandReply, Reply, Write
from raftsql.sql.commands import CommandKind, ErrorCode, Failed, encode
from raftsql.util.threads import JobThread
from raftsql.util.time_slices import TimeSlices

MAX_POLL_MS: Final = 60_000
"""Maximum duration of a poll in milliseconds. A poll without changes returns an empty response."""

NO_CHANGES: Final = encode([])

ResultCache = dict[tuple[int, ChangeFilter, int, bool], tuple[int, bytes | Failed]]
"""The query results that identical polls share during one time slice.

The key is the start index, the filter, the user and `Poll.is_new`.
"""


class PollReply(Reply, Protocol):
    def changes(self, position: str, commits: bytes) -> None:
        """Send encoded changes, and the position at which the client's next poll should start."""


class Poll(msgspec.Struct, eq=False):
    """A client's request for the changes after a position."""

    reply: PollReply
    since: str | None
    """The position after which to return changes.

    If None, the poll returns the current position.
    """
    wanted: ChangeFilter
    user: int
    deadline_ms: int
    history: str = ""
    index: int = 0
    """The index up to which the client has received all changes."""
    is_new: bool = True
    """Whether the poll has not been served yet. The filter is validated on the first attempt."""
    cancelled: bool = False


class _WatchCommand(msgspec.Struct):
    """A command that starts or extends the recording of changes."""

    polls: list[Poll] = []
    """The polls that can't begin until the command is applied."""


class Watches:
    """The pending polls of one node."""

    def __init__(
        self,
        stores: OpenDatabase,
        replica: Replica,
        slices: TimeSlices,
        fail: Callable[[BaseException], None],
    ) -> None:
        self._stores = stores
        self._replica = replica
        self._slices = slices
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._loader = JobThread("watch-schema")
        self.waiting: list[Poll] = []
        self._command: _WatchCommand | None = None
        """The WATCH command in flight. A command needs a replication round of its own, so more than
        one would let watchers delay writers without bound."""
        self._next_command: _WatchCommand | None = None
        """The command for the polls that arrived after `_command` was queued."""
        self._served = 0
        """The index of the newest entry with changes when `_serve` last ran."""
        self._is_due = False

    @property
    def _watched(self) -> Watched:
        return self._stores.machine.watched

    def needs_leader(self, since: str | None) -> bool:
        """Return whether a poll that starts after `since` must be handled by the leader.

        Only the leader can start or extend the recording of changes. Also, only the leader can
        decide that a position beyond the end of this node's log is invalid.
        """
        if self._replica.suspended:
            return True
        watched, machine = self._watched, self._stores.machine
        if since is None or watched.until_ms - machine.clock_ms < RETENTION_MS // 2:
            return True
        return self._is_ahead(since)

    def _is_ahead(self, since: str) -> bool:
        """Return whether a position is beyond the end of this node's log."""
        found = parse_position(since)
        return found is not None and found[1] > self._replica.node.log.last.index

    def take(self, poll: Poll) -> None:
        """Accept a poll, and respond to it as soon as there are matching changes."""
        if self._replica.suspended:
            poll.reply.rejected(ErrorCode.SHUTTING_DOWN, self._replica.suspended)
        elif self._replica.leads and self.needs_leader(poll.since):
            self._record_for(poll)
        elif poll.since is None or not self._watched.until_ms:
            poll.reply.rejected(ErrorCode.NOT_LEADER, "cannot begin a watch: no leader is known")
        else:
            self._wait(poll)

    def _record_for(self, poll: Poll) -> None:
        """On the leader, start or extend the recording of changes, and then continue `poll`."""
        node, access = self._replica.node, self._stores.machine.access
        knows_grants = node.log.term(node.log.applied) == node.term
        failed = permission_error(access, poll.user, node.log.last.index, poll.wanted)
        if failed is not None and knows_grants:
            poll.reply.result(encode(failed), 0)
            return
        command = self._next_command = self._next_command or _WatchCommand()
        if poll.since is not None and self._watched.until_ms and not self._is_ahead(poll.since):
            # This only extends the recording, so the client need not wait for the write lock.
            self._wait(poll)
        else:
            # A position beyond this node's log may come from a newer leader. The command confirms
            # that this node still leads before the position is rejected.
            command.polls.append(poll)
        if self._command is None:
            self._queue_next_command()

    def _queue_next_command(self) -> None:
        command = self._command = self._next_command
        self._next_command = None
        if command is not None:
            reply = CommandReply(partial(self._begun, command), partial(self._rejected, command))
            self._replica.write(Write(CommandKind.WATCH, encode(None), reply))

    def _begun(self, command: _WatchCommand, _: bytes, index: int) -> None:
        """Continue the polls of a command that was applied at `index`."""
        for poll in command.polls:
            if poll.since is None:
                poll.history, poll.index = self._watched.history, index
            self._wait(poll)
        self._queue_next_command()

    def _rejected(self, command: _WatchCommand, error_code: ErrorCode, message: str) -> None:
        """Reject the polls of a failed command and of the next one, which would fail too."""
        polls = command.polls + (self._next_command.polls if self._next_command else [])
        self._command = self._next_command = None
        for poll in polls:
            if not poll.cancelled:
                poll.reply.rejected(error_code, message)

    def _wait(self, poll: Poll) -> None:
        if poll.since is not None:
            found = parse_position(poll.since)
            assert found is not None, "the position must have been validated"
            poll.history, poll.index = found
        self.waiting.append(poll)
        self._replica.node.expect_readers()
        self._serve_soon()

    def applied(self) -> None:
        """Serve the clients soon if there are new changes."""
        if self._stores.machine.newest_change != self._served:
            self._serve_soon()

    def expire(self, now_ms: int) -> None:
        """Drop cancelled polls. Respond to each expired poll with its position and no changes."""
        for command in (self._command, self._next_command):
            if command is not None:
                command.polls = [poll for poll in command.polls if not poll.cancelled]
        if self.waiting:
            self._replica.node.expect_readers()
        waiting, self.waiting = self.waiting, []
        for poll in waiting:
            if poll.cancelled:
                continue
            # After a suspension, the client's next poll is forwarded to the leader.
            if poll.deadline_ms <= now_ms or self._replica.suspended:
                poll.reply.changes(f"{poll.history}-{poll.index}", NO_CHANGES)
            else:
                self.waiting.append(poll)

    def stop(self) -> None:
        """Reject all polls for shutdown, so that their clients move to other nodes."""
        waiting, self.waiting = self.waiting, []
        for poll in waiting:
            poll.reply.rejected(ErrorCode.SHUTTING_DOWN, "the node is shutting down")

    def _serve_soon(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._loop.call_soon(self._slices.run, self._serve)

    def _serve(self) -> bool:
        """Respond to the polls that have matching changes, until the time slice ends."""
        self._is_due = False
        self._served = self._stores.machine.newest_change
        waiting, self.waiting = self.waiting, []
        cache: ResultCache = {}
        remaining: list[Poll] = []
        for count, poll in enumerate(waiting):
            if cache and perf_counter() > self._slices.deadline:
                remaining = waiting[count:]
                break
            try:
                if not (poll.cancelled or self._respond(poll, cache)):
                    self.waiting.append(poll)
            except SchemaNotLoaded as stale:
                self.waiting[:0] = waiting[count:]
                self._is_due = True
                self._loop.run_in_executor(self._loader, stale.load).add_done_callback(self._resume)
                return False
            except (ReadBusy, ReadCancelled, FatalReadError) as error:
                self._reject([poll], error)
        if remaining:
            self.waiting[:0] = remaining
            self._serve_soon()
        return False

    def _resume(self, loading: asyncio.Future[None]) -> None:
        """Continue to serve the polls after a thread has loaded the schema."""
        self._is_due = False
        try:
            loading.result()
        except (ReadBusy, FatalReadError) as error:
            waiting, self.waiting = self.waiting, []
            self._reject(waiting, error)
        else:
            self._serve_soon()

    def _reject(self, polls: list[Poll], error: Exception) -> None:
        error_code, message = ErrorCode.OVERLOADED, "the database is temporarily unavailable"
        if isinstance(error, FatalReadError):
            self._fail(error.reason(self._stores.database))
            error_code, message = ErrorCode.SHUTTING_DOWN, "the node is shutting down"
        for poll in polls:
            poll.reply.rejected(error_code, message)

    def _respond(self, poll: Poll, cache: ResultCache) -> bool:
        """Respond to `poll` if there are changes or an error. Return whether a response was sent.

        Identical polls share one query through `cache`.
        """
        failed = self._position_error(poll)
        if failed is None and not poll.is_new and poll.index >= self._served:
            return False
        key = poll.index, poll.wanted, poll.user, poll.is_new
        if failed is None and key not in cache:
            found = self._stores.readers.run_internal(partial(self._find, poll))
            cache[key] = (0, found) if isinstance(found, Failed) else found
        upto, result = (0, failed) if failed is not None else cache[key]
        if isinstance(result, Failed):
            poll.reply.result(encode(result), 0)
            return True
        poll.index, poll.is_new = upto, False
        if result != NO_CHANGES or poll.since is None:
            poll.reply.changes(f"{poll.history}-{upto}", result)
            return True
        if upto < self._served:
            self._serve_soon()  # There are more changes to scan.
        return False

    def _find(self, poll: Poll, connection: apsw.Connection) -> tuple[int, bytes | Failed]:
        """Scan for the changes that match `poll`.

        Return the last index scanned, together with either the encoded changes or an error.
        """
        access = system_tables.access(connection)  # From the same read view as the changes.
        failed = permission_error(access, poll.user, poll.index, poll.wanted)
        if failed is not None:
            return 0, failed
        found = changes_since(connection, poll.index, poll.wanted, access.permissions(poll.user))
        if isinstance(found, Failed):
            return 0, found
        if not found.commits and poll.is_new:
            failed = filter_error(connection, poll.wanted)
            if failed is not None:
                return 0, failed
        return found.upto, encode(
            [
                (f"{poll.history}-{index}", clock_ms, changes)
                for index, clock_ms, changes in found.commits
            ]
        )

    def _position_error(self, poll: Poll) -> Failed | None:
        """Return an error if the feed can't continue from the poll's position."""
        watched = self._watched
        if not poll.history:
            return changes_lost("changes from the beginning of the database are not retained")
        if poll.history == watched.ended:
            return changes_lost(
                f"the database was restored or recovered after position {poll.since}"
            )
        if poll.history != watched.history:
            return changes_lost(
                f"position {poll.since} is from another cluster, or from before a restore"
            )
        if self._replica.leads and poll.index > self._replica.node.log.last.index:
            return changes_lost(
                f"position {poll.since} is ahead of the log, so the cluster has lost recent writes"
            )
        return None
