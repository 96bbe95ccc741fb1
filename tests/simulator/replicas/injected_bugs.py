"""Bugs that are injected into the replica to verify that the simulator detects them."""

import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final
from unittest.mock import ANY, patch

import msgspec
from msgspec.structs import replace

from raftsql.engine import apply
from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import Diverged
from raftsql.engine.statements.interrupt import POSTPONED, Check
from raftsql.engine.transactions import concurrent
from raftsql.engine.transactions.concurrent import ConcurrentTransaction
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.engine.transactions.read_set import ReadSet
from raftsql.engine.writes.log_replay import replay, replay_requests
from raftsql.engine.writes.reservations import RowidReservations
from raftsql.engine.writes.sessions import WriteSessions
from raftsql.engine.writes.uncommitted import ExecutedCommand, UncommittedWork
from raftsql.raft import flow_control, leader
from raftsql.raft.flow_control import ApplyMeter, Pace, choose_pace
from raftsql.raft.leader import Leader
from raftsql.raft.messages import Entry
from raftsql.raft.node import Node
from raftsql.raft.progress import Progress
from raftsql.replica.handover import Handover
from raftsql.replica.repair.rules import Repair
from raftsql.replica.repair_status import RepairStatus
from raftsql.replica.requests import CommandReply, PendingReads, PendingWrites, Write
from raftsql.replica.vacuum import LocalVacuum, VacuumStatus
from raftsql.replica.vacuum_round import VacuumRound
from raftsql.replica.write_queue.batches import WriteBatcher, _Batch
from raftsql.replica.write_queue.commits import PendingCommits
from raftsql.replica.write_queue.lock import Purpose, WriteLock
from raftsql.replica.write_queue.scheduler import TransactionScheduler
from raftsql.sql.commands import WriteBody, encode
from raftsql_common.stored_types import ErrorCode, Failed, Settings, decode_result
from tests.simulator.injected_bugs import assert_bug_is_current
from tests.simulator.replicas.simulation import Outcome, Scenario, simulate


def _reads_do_not_wait(self: PendingReads, reads: list[Any]) -> None:
    if reads:
        self._serve(reads)


def _compares_nothing(self: OrdinaryTransaction, *_: Any, **__: Any) -> None:
    return None


def _forgets_reads(self: ReadSet, sql: str, parameters: Any, part: Any) -> Any:
    self._comparable.clear()
    return _add(self, sql, parameters, part)


_add = ReadSet.add


def _skips_comparing_with(kind: type) -> Callable[..., Any]:
    """Return a validation that compares nothing if a runner of this kind runs the statements."""

    def repeat_all(self: ConcurrentTransaction, runner: Any) -> Any:
        if not isinstance(runner, kind):
            return _repeat_all(self, runner)
        self._reads = None
        with patch.object(concurrent, "_digest", lambda _: ANY):
            return _repeat_all(self, runner)

    return repeat_all


_repeat_all = ConcurrentTransaction._repeat_all


def _keeps_postponed(
    self: OrdinaryTransaction, *arguments: Any, check: Check, **options: Any
) -> Any:
    def never_postpones() -> Failed | None:
        return None if (failed := check()) is POSTPONED else failed

    result = _execute(self, *arguments, check=never_postpones, **options)
    return POSTPONED if check() is POSTPONED else result


_execute = OrdinaryTransaction.execute


def _ignores_reservations(self: RowidReservations, statement: Any, user: int) -> Any:
    return statement


def _finds_no_session_result(
    self: WriteSessions, session: int, sequence: int, acknowledged: int = 0
) -> None:
    return None


def _ignores_holder(self: WriteLock, node: Node) -> None:
    batch = self._next_batch
    if self.holder is not None and batch is not None and batch.can_execute:
        self._queue.remove(batch)
        self._queue.appendleft(batch)
        self.holder = None
    _grant(self, node)


_grant = WriteLock.grant


def _follows_slowest(reporting: Mapping[int, Progress], voters: Collection[int]) -> Pace:
    paces = [Pace(node, peer.pace_us) for node, peer in reporting.items()]
    return max(paces, key=lambda pace: pace.entry_us, default=Pace())


def _lifts_limit(reporting: Mapping[int, Progress], voters: Collection[int]) -> Pace:
    can_fail_over = 2 * len(reporting.keys() & voters) > len(voters)
    return choose_pace(reporting, voters) if can_fail_over else Pace()


def _reports_unknown_as_failed(self: PendingWrites, leader: int) -> None:
    for index in list(self._by_index):
        failed = Failed(ErrorCode.SQL, 1, "leadership was lost")
        self._by_index.pop(index).reply.result(encode(failed), 0)


def _responds_before_commit(self: PendingCommits, committed: int) -> None:
    _respond_committed(self, self._node.log.last.index)


_respond_committed = PendingCommits._respond_committed


def _last_change_without_batches(self: PendingCommits) -> int:
    indexes = [commit.last for commit in self._commits if commit.purpose is not Purpose.BATCH]
    return max(indexes, default=self._last_applied_change)


def _responds_after_executing(self: WriteBatcher, batch: _Batch) -> None:
    for write, command in batch.commands.items() if batch is self._batch else ():
        write.reply.result(command.result, 0)
        write.reply = CommandReply()
    _executed(self, batch)


_executed = WriteBatcher._executed


def _ignores_unapplied_log(self: WriteBatcher) -> bool:
    return not self._commits or _can_execute.__get__(self)


_can_execute = WriteBatcher.__dict__["can_execute"]


def _does_nothing(*_: object, **__: object) -> None:
    return None


def _forgets_failures(
    self: UncommittedWork, write: Write, body: WriteBody, *rest: Any, **options: Any
) -> ExecutedCommand:
    is_failure = not body.requests and isinstance(decode_result(body.result), Failed)
    return _append(self, replace(write, session=0) if is_failure else write, body, *rest, **options)


_append = UncommittedWork.append


def _replays_without_comparing(*arguments: Any, **_: Any) -> bytes:
    return replay(*arguments, compare_rows=False)


def _is_always_fresh(self: PendingReads) -> int:
    return 0


Patch = tuple[object, str, Any]
"""A monkey patch, given as an object, an attribute name and the replacement value."""


def _stores_position_of_chunk(self: StateMachine, entry: Entry) -> None:
    _stage(self, entry)
    if not self.in_transaction:
        self.begin()
        self.commit(entry)


_stage = StateMachine._stage


def _applies_discarded_chunks(self: StateMachine) -> None:
    staged, self._staged = self._staged, None
    if staged is not None:
        self._begin_after(staged)
        self.start_write(Settings.FOREIGN_KEYS)
        # The last statement is incomplete.
        with suppress(Diverged, msgspec.DecodeError, struct.error):
            replay_requests(self, staged)
        self.commit(staged.last)


CHUNK_BUGS: dict[str, Patch] = {
    "the stored position advances over staged chunks": (
        StateMachine, "_stage", _stores_position_of_chunk,
    ),
    "the chunks of a deposed leader are applied": (
        StateMachine, "_discard_chunks", _applies_discarded_chunks,
    ),
}  # fmt: skip
"""Bugs that are detectable only with a tiny chunk size."""


def _counts_copies(self: Repair) -> RepairStatus:
    return _status(self)._replace(unchecked=0, is_copy=False)


_status = Repair.status


def _follows_any_node(self: Repair, peers: list[RepairStatus], index: int, now_ms: int) -> Any:
    ahead = [peer for peer in peers if peer.applied >= index]
    return _follow_majority(self, ahead * 2, index, now_ms)


_follow_majority = Repair._follow_majority


def _votes_only(self: Node, *arguments: Any) -> None:
    may_campaign_if_stuck = self.may_campaign_if_stuck
    _on_vote_request(self, *arguments)
    self.may_campaign_if_stuck = may_campaign_if_stuck


_on_vote_request = Node._on_vote_request

_NEVER: Final = property(lambda _: False)

REPAIR_BUGS: dict[str, Patch] = {
    "a follower does not compare row digests": (apply, "replay", _replays_without_comparing),
    "a stuck node copies from a minority": (Repair, "_follow_majority", _follows_any_node),
    "a node that copied an entry counts toward the majority": (Repair, "status", _counts_copies),
    "a snapshot from the leader overwrites a stuck node": (Repair, "rejects_snapshots", _NEVER),
    "a stuck node with a longer log never campaigns": (Node, "_on_vote_request", _votes_only),
    "a stuck leader keeps its leadership": (Leader, "_hand_over_if_unfit", _does_nothing),
}
"""Bugs that are detectable only if the simulation corrupts a node's data."""


def _transfers_at_once(self: Handover) -> None:
    self._node.transfer_leadership(self.successor)


def _obeys_any_leader(self: LocalVacuum, index: int, term: int, *, start: bool) -> VacuumStatus:
    return _respond(self, index, self._node.term, start=start)


_respond = LocalVacuum.respond


def _times_missed_entries(self: ApplyMeter, *arguments: Any, **options: Any) -> None:
    self.missed_index = 0
    _finish(self, *arguments, **options)


_finish = ApplyMeter.finish

FLOW_CONTROL_BUGS: dict[str, tuple[object, str, object]] = {
    "there is no flow control": (ApplyMeter, "pace_us", lambda *_: 0),
    "flow control follows the slowest follower": (leader, "choose_pace", _follows_slowest),
    "there is no flow control while no failover is possible": (leader, "choose_pace", _lifts_limit),
    "flow control leaves no room to catch up": (flow_control, "ROOM", 0),
}

BUGS: dict[str, Patch] = {
    "a read is served before its read index is applied": (
        PendingReads, "_serve_or_wait", _reads_do_not_wait,
    ),
    "a transaction writes without validating its reads": (
        OrdinaryTransaction, "find_changed_read", _compares_nothing,
    ),
    "only a transaction's last read is validated": (
        ReadSet, "add", _forgets_reads,
    ),
    "a concurrent transaction commits without comparing its results": (
        ConcurrentTransaction, "_repeat_all", _skips_comparing_with(concurrent._SlowRunner),
    ),
    "a concurrent transaction commits on the inline path without comparing its results": (
        ConcurrentTransaction, "_repeat_all", _skips_comparing_with(concurrent._InlineRunner),
    ),
    "a transaction writes on the inline path without validating its reads": (
        OrdinaryTransaction, "find_changed_read_inline", _compares_nothing,
    ),
    "a postponed statement is not undone": (OrdinaryTransaction, "execute", _keeps_postponed),
    "a write takes a reserved rowid": (RowidReservations, "avoid", _ignores_reservations),
    "a retried write is applied again": (WriteSessions, "lookup", _finds_no_session_result),
    "autocommit writes bypass an open transaction": (
        WriteLock, "grant", _ignores_holder,
    ),
    "a write with an unknown outcome is reported as failed": (
        PendingWrites, "leadership_lost", _reports_unknown_as_failed,
    ),
    "a COMMIT is acknowledged before a majority has it": (
        PendingCommits, "_respond_committed", _responds_before_commit,
    ),
    "a transaction's reads are not validated against a batch in flight": (
        PendingCommits, "last_change", property(_last_change_without_batches),
    ),
    "a write is acknowledged before it is committed": (
        WriteBatcher, "_executed", _responds_after_executing,
    ),
    "a deposed leader does not roll back": (PendingCommits, "discard", _does_nothing),
    "a new leader executes before it has applied its log": (
        WriteBatcher, "can_execute", property(_ignores_unapplied_log),
    ),
    "a failure is not logged for its session": (UncommittedWork, "append", _forgets_failures),
    "a stale read reports the wrong age": (PendingReads, "age_ms", _is_always_fresh),
    "a planned successor takes over during a replay": (Handover, "_transfer", _transfers_at_once),
    "a failed handover leaves the write lock closed": (
        TransactionScheduler, "reopen", _does_nothing,
    ),
    "a node starts VACUUM for a former leader": (LocalVacuum, "respond", _obeys_any_leader),
    "the handover of a VACUUM rolls back a long write": (
        VacuumRound, "_is_in_long_write", lambda _: False,
    ),
    **CHUNK_BUGS,
    **REPAIR_BUGS,
    "a follower times the entries that it missed": (ApplyMeter, "finish", _times_missed_entries),
    "a handover waits out a steady backlog": (Handover, "_choose_despite_backlog", _does_nothing),
    **FLOW_CONTROL_BUGS,
}  # fmt: skip


@contextmanager
def injected(name: str) -> Iterator[None]:
    """Inject a bug for the duration of the block.

    Raise AttributeError if the patched attribute no longer exists.
    """
    with patch.object(*BUGS[name]):
        yield


SCENARIOS: dict[str, Scenario] = {
    "a transaction's reads are not validated against a batch in flight": Scenario.CONTENTION,
    "a stuck node with a longer log never campaigns": Scenario.STUCK_SUCCESSOR,
    "a stuck leader keeps its leadership": Scenario.STUCK_SUCCESSOR,
    "a planned successor takes over during a replay": Scenario.SLOW_SUCCESSOR,
    "a failed handover leaves the write lock closed": Scenario.SUCCESSOR_CRASH,
    "a node starts VACUUM for a former leader": Scenario.LATE_VACUUM_START,
    "the handover of a VACUUM rolls back a long write": Scenario.LONG_WRITE_IN_VACUUM,
    "a follower times the entries that it missed": Scenario.UNEVEN_COSTS,
    "a handover waits out a steady backlog": Scenario.UNEVEN_COSTS,
}
"""The directed scenarios for bugs that random faults rarely reveal."""

KNOWN_SEEDS: dict[str, int] = {
    "a retried write is applied again": 5,
    "a write with an unknown outcome is reported as failed": 6,
    "a COMMIT is acknowledged before a majority has it": 7,
    "a new leader executes before it has applied its log": 9,
    "a stale read reports the wrong age": 6,
    "a write is acknowledged before it is committed": 1,
    "a deposed leader does not roll back": 6,
    "the chunks of a deposed leader are applied": 7,
    "a stuck node copies from a minority": 6,
    "a node that copied an entry counts toward the majority": 6,
    "a snapshot from the leader overwrites a stuck node": 7,
    "there is no flow control": 5,
    "flow control follows the slowest follower": 2,
    "there is no flow control while no failover is possible": 5,
    "flow control leaves no room to catch up": 3,
    "a follower times the entries that it missed": 10,
    "a handover waits out a steady backlog": 31,
    "a read is served before its read index is applied": 7,
    "a transaction's reads are not validated against a batch in flight": 7,
    "the stored position advances over staged chunks": 1,
}
"""A seed that is known to detect each of these bugs. `find_bug` tries the known seed first.

A change in the core can shift the random sequence, and the search for another seed takes time.
`python -m tests.simulator.replicas --injected-bugs` prints the entries that need an update.
"""

DEFAULT_SEED = 4
"""The first seed to try for bugs that are not in `KNOWN_SEEDS`."""


def find_bug(name: str, *, max_seeds: int = 240) -> Outcome | None:
    """Inject a bug, and return the outcome of the first seed that fails, or None."""
    scenario = SCENARIOS.get(name, Scenario.RANDOM_FAULTS)
    corrupt = name in REPAIR_BUGS and name not in SCENARIOS  # A scenario chooses its own victim.
    chunked, slow = name in CHUNK_BUGS, name in FLOW_CONTROL_BUGS
    with injected(name):
        for seed in (KNOWN_SEEDS.get(name, DEFAULT_SEED), *range(1, max_seeds)):
            outcome = simulate(seed, corrupt=corrupt, chunked=chunked, slow=slow, scenario=scenario)
            if outcome.failure is not None:
                assert_bug_is_current(name, outcome.details)
                return outcome
    return None
