"""Tracks the state of each node over time, to explain the periods without successful writes.

No cluster can write while a majority is down, partitioned or still starting. Those phases are
direct effects of a fault. The remaining time, from the election to the next acknowledged write, is
the recovery time that raftsql controls.

The harness records what it does to the nodes, and each node records its own state changes in a
file. All timestamps come from the machine's monotonic clock.
"""

import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Final

from tests.faults.network import Link

HARNESS: Final = 0
"""The placeholder node ID for events that concern the network instead of a node."""


class EventKind(Enum):
    """The kinds of lifecycle events."""

    STARTED = "started"
    """The node's process was started."""
    SERVING = "serving"
    """The node has loaded its data and participates in the cluster."""
    LEADER = "leader"
    FOLLOWER = "follower"
    """The node has taken any role other than leader."""
    VOTERS = "voters"
    """The node has a new set of voters."""
    INSTALLED = "installed"
    """The node has installed a snapshot from the leader."""
    PAUSED = "paused"
    RESUMED = "resumed"
    STOPPED = "stopped"
    LINKS = "links"
    """The set of cut links has changed."""


@dataclass(frozen=True, slots=True)
class Event:
    """A lifecycle event with a timestamp."""

    at: float
    node: int
    kind: EventKind
    detail: str = ""


class Phase(Enum):
    """The reasons why the cluster can't acknowledge a write, ordered from most to least severe."""

    DOWN = "down"
    """A majority of the nodes is killed, paused or stopped."""
    PARTITIONED = "partitioned"
    """A majority is running, but no node can exchange messages with a majority."""
    STARTING = "starting"
    """A connected majority is running, but too few nodes have loaded their data."""
    ELECTING = "electing"
    """A majority is available, but there is no leader."""
    RESUMING = "resuming"
    """A leader has a majority, but has not acknowledged the next write yet."""


RECOVERY_PHASES: Final = (Phase.ELECTING, Phase.RESUMING)
PhaseInterval = tuple[float, float, Phase]


@dataclass(slots=True)
class EventLog:
    """The lifecycle events of a run. Any thread may record events."""

    started_at: float = 0.0
    events: list[Event] = field(default_factory=list)

    def record(self, node: int, kind: EventKind, detail: str = "") -> None:
        """Record an event at the current time."""
        self.events.append(Event(time.monotonic(), node, kind, detail))

    def record_links(self, cut: Iterable[Link]) -> None:
        """Record the complete set of cut links."""
        self.record(HARNESS, EventKind.LINKS, " ".join(f"{a}>{b}" for a, b in sorted(cut)))

    def read(self, node: int, path: Path) -> None:
        """Add the events that a node has written to its file."""
        for line in path.read_text().splitlines() if path.exists() else ():
            at, kind, *detail = line.split(" ")
            self.events.append(Event(float(at), node, EventKind(kind), *detail))

    def ordered(self) -> list[Event]:
        """Return the events in order, with times relative to the start of the run."""
        events = sorted(self.events, key=lambda event: event.at)
        return [Event(e.at - self.started_at, e.node, e.kind, e.detail) for e in events]


class State(Enum):
    """The state of one node."""

    DOWN = "not running"
    STARTING = "starting"
    FOLLOWER = "follower"
    LEADER = "leader (possibly deposed)"
    PAUSED = "paused"


def event_writer(path: Path) -> Callable[[EventKind, str], None]:
    """Return a function with which a node appends events to its file."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)

    def record(kind: EventKind, detail: str = "") -> None:
        line = f"{time.monotonic():.6f} {kind.value} {detail}".rstrip()
        os.write(file, f"{line}\n".encode())

    return record


class ClusterState:
    """The state of the cluster at one point in time, reconstructed from events."""

    def __init__(self) -> None:
        self.running: set[int] = set()
        self.serving: set[int] = set()
        self.paused: set[int] = set()
        self.leaders: dict[int, int] = {}
        """The term of each node that considers itself the leader."""
        self.voters: set[int] = set()
        self.cut: set[Link] = set()

    def apply(self, event: Event) -> None:
        """Update the state with an event."""
        node = event.node
        match event.kind:
            case EventKind.STARTED:
                self._mark_down(node)
                self.running.add(node)
            case EventKind.SERVING:
                self.serving.add(node)
            case EventKind.LEADER:
                self.leaders[node] = int(event.detail)
            case EventKind.FOLLOWER:
                self.leaders.pop(node, None)
            case EventKind.VOTERS:
                self.voters = {int(voter) for voter in event.detail.split(",") if voter}
            case EventKind.PAUSED:
                self.paused.add(node)
            case EventKind.RESUMED:
                self.paused.discard(node)
            case EventKind.STOPPED:
                self._mark_down(node)
            case EventKind.LINKS:
                pairs = (link.split(">") for link in event.detail.split())
                self.cut = {(int(a), int(b)) for a, b in pairs}

    def _mark_down(self, node: int) -> None:
        for nodes in (self.running, self.serving, self.paused):
            nodes.discard(node)
        self.leaders.pop(node, None)

    def phase(self) -> Phase:
        """Return the current phase of the cluster."""
        running = (self.running & self.voters) - self.paused
        serving = running & self.serving
        if len(running) < self._majority:
            return Phase.DOWN
        if not any(self._has_majority(node, running) for node in running):
            return Phase.PARTITIONED
        eligible = {node for node in serving if self._has_majority(node, serving)}
        if not eligible:
            return Phase.STARTING
        newest = max((self.leaders[node] for node in serving & self.leaders.keys()), default=0)
        has_leader = any(self.leaders.get(node) == newest for node in eligible)
        return Phase.RESUMING if has_leader else Phase.ELECTING

    def state(self, node: int) -> State:
        """Return the current state of a node."""
        if node not in self.running:
            return State.DOWN
        if node in self.paused:
            return State.PAUSED
        if node not in self.serving:
            return State.STARTING
        return State.LEADER if node in self.leaders else State.FOLLOWER

    @property
    def _majority(self) -> int:
        return len(self.voters) // 2 + 1

    def _has_majority(self, node: int, others: set[int]) -> bool:
        """Return whether `node` has two-way links to a majority, counting only the nodes in
        `others`.
        """
        reachable = [o for o in others if not {(node, o), (o, node)} & self.cut]
        return len(reachable) >= self._majority


def phase_intervals(events: Iterable[Event]) -> list[PhaseInterval]:
    """Return the phases of the cluster as (start, end, phase) intervals."""
    cluster, result = ClusterState(), list[PhaseInterval]()
    since, phase = 0.0, Phase.DOWN
    for event in events:
        cluster.apply(event)
        if not cluster.voters or (now := cluster.phase()) is phase:
            continue
        if event.at > since:
            result.append((since, event.at, phase))
        since, phase = max(event.at, 0.0), now
    return [*result, (since, float("inf"), phase)]


def phase_durations(
    phases: Iterable[PhaseInterval], first: float, last: float
) -> dict[Phase, float]:
    """Return the seconds spent in each phase between `first` and `last`."""
    result = dict.fromkeys(Phase, 0.0)
    for begin, end, phase in phases:
        result[phase] += max(0.0, min(end, last) - max(begin, first))
    return result


def states(events: Iterable[Event], last: float) -> dict[int, list[tuple[float, float, State]]]:
    """Return the states of each node as (start, end, state) intervals."""
    cluster, result = ClusterState(), dict[int, list[tuple[float, float, State]]]()
    now: dict[int, tuple[float, State]] = {}
    for event in events:
        cluster.apply(event)
        if event.node == HARNESS:
            continue
        state = cluster.state(event.node)
        since, before = now.get(event.node, (0.0, State.DOWN))
        if state is before and event.node in now:
            continue
        if event.at > since:
            result.setdefault(event.node, []).append((since, event.at, before))
        now[event.node] = max(event.at, 0.0), state
    for node, (since, state) in sorted(now.items()):
        if since < last:
            result.setdefault(node, []).append((since, last, state))
    return dict(sorted(result.items()))
