"""Formats node states and messages for script output, one line each."""

from collections.abc import Iterable, Sequence
from itertools import groupby

from raftsql.raft.log import Log
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    AppendRejected,
    Entry,
    Envelope,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndexRequest,
    ReadIndexResponse,
    Removed,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from raftsql.raft.progress import StateReplicate
from tests.raft.replica import Replica, show

MAX_LISTED_ENTRIES = 12
"""Maximum number of entries to list in full.

For a longer log, only the first and last entry of each term are shown.
"""


def format_log(log: Log) -> str:
    """Format each entry as index@term.

    If the log is compacted, start with its base position in parentheses.
    """
    base = [f"({show(log.base)})"] if log.base.index else []
    positions = [log.position(i) for i in range(log.base.index + 1, log.last.index + 1)]
    if len(positions) <= MAX_LISTED_ENTRIES:
        return " ".join(base + [show(position) for position in positions]) or "-"
    runs = [list(run) for _, run in groupby(positions, key=lambda position: position.term)]
    return " ".join(base + [f"{show(run[0])}..{show(run[-1])}" for run in runs])


def format_entries(entries: Sequence[Entry]) -> str:
    """Format a range of entries by its first and last position."""
    if not entries:
        return "-"
    first, last = entries[0], entries[-1]
    short = f"{first.index}@{first.term}"
    return short if first is last else f"{short}..{last.index}@{last.term}"


def status(replica: Replica) -> Iterable[str]:
    """Format a node's role, term, vote, leader, commit index, applied index and log."""
    if replica.node is None:
        disk = replica.disk
        yield f"n{replica.id} down: term={disk.state.term} vote={disk.state.vote} last={disk.last}"
        return
    s = replica.status
    parts = [f"n{s.node} {s.role} term={s.term} vote={s.vote} leader={s.leader}"]
    parts.append(f"commit={s.committed} applied={s.applied}")
    if s.stored != s.last.index:
        parts.append(f"stored={s.stored}")
    parts.append(f"log={format_log(replica.running.log)}")
    if s.transferring_to:
        parts.append(f"transferring_to={s.transferring_to}")
    yield " ".join(parts)


def progress(replica: Replica) -> Iterable[str]:
    """Format the leader's replication progress for each peer."""
    role = replica.running.role
    for peer, item in sorted(getattr(role, "progress", {}).items()):
        state = item.state.name
        window = (
            f" inflight={len(item.state.inflight)}"
            if isinstance(item.state, StateReplicate)
            else ""
        )
        indexes = f"match={item.match} next={item.next_index}"
        yield f"n{replica.id} sees {peer}: {indexes} {state}{window}"


def members(replica: Replica) -> str:
    """Format the node's current membership."""
    item = replica.running.membership
    parts = [f"n{replica.id} voters={_ids(item.voters)}"]
    if item.learners:
        parts.append(f"learners={_ids(item.learners)}")
    if item.removed:
        parts.append(f"removed={_ids(item.removed)}")
    for node, member in sorted(item.members.items()):
        if member.address != f"n{node}:1":
            parts.append(f"{node} at {member.address}")
    return " ".join(parts)


def _ids(nodes: Iterable[int]) -> str:
    return ",".join(map(str, nodes)) or "-"


def envelope(item: Envelope, *, sequences: bool) -> str:
    """Format a message. Its sequence number is included only if `sequences` is set."""
    words = [f"{item.source} -> {item.target}", type(item.message).__name__, *_fields(item.message)]
    words.insert(2, f"term={item.message.term}")
    if sequences and hasattr(item.message, "read_sequence"):
        words.append(f"read_sequence={item.message.read_sequence}")
    return " ".join(words)


def _fields(message: Message) -> list[str]:
    match message:
        case Append(_, prev, entries, commit):
            return [f"prev={show(prev)}", f"entries={format_entries(entries)}", f"commit={commit}"]
        case AppendAccepted(_, match):
            return [f"match={match}"]
        case AppendRejected(_, prev_index, hint):
            return [f"prev={prev_index}", f"hint={show(hint)}"]
        case Heartbeat(_, commit):
            return [f"commit={commit}"]
        case VoteRequest(_, last, pre, forced):
            return [f"last={show(last)}", *_flags(pre=pre, forced=forced)]
        case VoteResponse(_, granted, pre):
            return ["granted" if granted else "rejected", *_flags(pre=pre)]
        case InstallSnapshot(_, snapshot):
            return [f"last={show(snapshot.last)}"]
        case ReadIndexRequest(_, round_, lease):
            return [f"round={round_}", *_flags(lease=lease)]
        case ReadIndexResponse(_, round_, index):
            return [f"round={round_}", f"index={index}"]
        case HeartbeatResponse() | TimeoutNow() | Removed():
            return []


def _flags(**flags: bool) -> list[str]:
    return [name for name, value in flags.items() if value]
