"""Parses the arguments of script commands: messages, entries, changes and message filters."""

from raftsql.raft import membership as ms
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    AppendRejected,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    NodeId,
    Position,
    ReadIndexRequest,
    ReadIndexResponse,
    Removed,
    SnapshotMeta,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from tests.raft.harness import voters
from tests.raft.network import Pattern

Options = dict[str, str]


def ids(text: str) -> list[NodeId]:
    """Parse a comma-separated list of integers."""
    return [int(word) for word in text.split(",") if word]


def pattern(options: Options) -> Pattern:
    """Parse the `from`, `to` and `kind` options as a message filter."""
    return Pattern(
        frozenset(ids(options.get("from", ""))),
        frozenset(ids(options.get("to", ""))),
        frozenset(word for word in options.get("kind", "").split(",") if word),
    )


def position(text: str) -> Position:
    """Parse a position written as index@term."""
    index, term = text.split("@")
    return Position(int(index), int(term))


def entries(text: str) -> list[Entry]:
    """Parse a comma-separated list of positions as command entries."""
    positions = [position(word) for word in text.split(",") if word not in ("", "-")]
    return [
        Entry(at.term, at.index, EntryKind.COMMAND, f"{at.index}@{at.term}".encode())
        for at in positions
    ]


def parse_message(kind: str, options: Options, flags: list[str]) -> Message:
    """Build a message from its type name, fields and flags."""

    def number(name: str) -> int:
        return int(options.get(name, 0))

    term, read_sequence = number("term"), number("read_sequence")
    at = {name: position(options.get(name, "0@0")) for name in ("last", "hint")}
    match kind:
        case "Append":
            prev = position(options.get("prev", "0@0"))
            return Append(
                term, prev, entries(options.get("entries", "")), number("commit"), read_sequence
            )
        case "AppendAccepted":
            return AppendAccepted(term, number("match"), read_sequence)
        case "AppendRejected":
            return AppendRejected(term, number("prev"), at["hint"], read_sequence)
        case "Heartbeat":
            return Heartbeat(term, number("commit"), read_sequence)
        case "HeartbeatResponse":
            return HeartbeatResponse(term, read_sequence)
        case "VoteRequest":
            return VoteRequest(term, at["last"], "pre" in flags, "forced" in flags)
        case "VoteResponse":
            return VoteResponse(term, "granted" in flags, "pre" in flags)
        case "InstallSnapshot":
            members = voters(*ids(options.get("voters", "1,2,3")))
            return InstallSnapshot(term, SnapshotMeta(at["last"], members.encode()))
        case "TimeoutNow":
            return TimeoutNow(term)
        case "ReadIndexRequest":
            return ReadIndexRequest(term, number("round"), "lease" in flags)
        case "ReadIndexResponse":
            return ReadIndexResponse(term, number("round"), number("index"))
        case "Removed":
            return Removed(term)
        case _:
            raise AssertionError(f"unknown message type: {kind}")


def change(kind: str, node: NodeId, options: Options, *, manual: bool) -> ms.Change:
    """Build a membership change from its name and options."""
    address = options.get("address", f"n{node}:1")
    priority = int(options.get("priority", 0))
    match kind:
        case "add":
            identity = options.get("identity", f"d{node}")
            return ms.AddMember(node, address, identity, not manual, priority)
        case "promote":
            return ms.PromoteMember(node)
        case "demote":
            return ms.DemoteMember(node)
        case "remove":
            return ms.RemoveMember(node)
        case "update":
            return ms.UpdateMember(node, address, priority)
        case _:
            raise AssertionError(f"unknown membership change: {kind}")
