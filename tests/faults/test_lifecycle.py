"""Tests of how lifecycle events are classified into cluster phases and node states."""

from pathlib import Path

from tests.faults.lifecycle import (
    HARNESS,
    Event,
    EventKind,
    EventLog,
    Phase,
    State,
    event_writer,
    phase_durations,
    phase_intervals,
    states,
)

HEALTHY_CLUSTER = [
    *(Event(-3.0, node, EventKind.STARTED) for node in (1, 2, 3)),
    *(Event(-2.0, node, EventKind.SERVING) for node in (1, 2, 3)),
    *(Event(-2.0, node, EventKind.VOTERS, "1,2,3") for node in (1, 2, 3)),
    Event(-1.0, 1, EventKind.LEADER, "2"),
]
"""The events that start three nodes and elect node 1."""


def phases(*events: Event) -> list[tuple[float, Phase]]:
    """Return the start time of each phase."""
    return [(begin, phase) for begin, _, phase in phase_intervals([*HEALTHY_CLUSTER, *events])]


def test_election_follows_killed_leader() -> None:
    killed, elected = Event(1.0, 1, EventKind.STOPPED), Event(1.5, 2, EventKind.LEADER, "3")
    expected = [(0.0, Phase.RESUMING), (1.0, Phase.ELECTING), (1.5, Phase.RESUMING)]
    assert phases(killed, elected) == expected


def test_distinguishes_down_from_starting() -> None:
    killed = [Event(1.0, node, EventKind.STOPPED) for node in (1, 2, 3)]
    started = [Event(3.0, node, EventKind.STARTED) for node in (1, 2, 3)]
    served = [Event(4.0, 1, EventKind.SERVING), Event(4.2, 2, EventKind.SERVING)]
    elected = Event(5.0, 2, EventKind.LEADER, "3")
    expected = [
        (0.0, Phase.RESUMING),
        (1.0, Phase.DOWN),
        (3.0, Phase.STARTING),
        (4.2, Phase.ELECTING),
        (5.0, Phase.RESUMING),
    ]
    assert phases(*killed, *started, *served, elected) == expected
    durations = phase_durations(
        phase_intervals([*HEALTHY_CLUSTER, *killed, *started, *served, elected]), 0.9, 5.1
    )
    assert {phase: round(seconds, 6) for phase, seconds in durations.items()} == {
        Phase.DOWN: 2.0,
        Phase.PARTITIONED: 0.0,
        Phase.STARTING: 1.2,
        Phase.ELECTING: 0.8,
        Phase.RESUMING: 0.2,
    }


def test_phase_depends_on_shape_of_partition() -> None:
    cut = Event(1.0, HARNESS, EventKind.LINKS, "1>2 1>3 2>1 3>1")
    assert phases(cut)[-1] == (1.0, Phase.ELECTING)
    bridge = Event(1.0, HARNESS, EventKind.LINKS, "2>3 3>2")
    assert phases(bridge) == [(0.0, Phase.RESUMING)]
    no_majority = Event(1.0, HARNESS, EventKind.LINKS, "1>2 2>3 3>1")
    assert phases(no_majority, Event(2.0, HARNESS, EventKind.LINKS))[-2:] == [
        (1.0, Phase.PARTITIONED),
        (2.0, Phase.RESUMING),
    ]


def test_ignores_leader_of_older_term() -> None:
    newer = Event(1.0, 2, EventKind.LEADER, "3")
    paused = Event(2.0, 2, EventKind.PAUSED)
    assert phases(newer, paused) == [(0.0, Phase.RESUMING)], "a paused leader does not count"
    isolated = Event(2.0, HARNESS, EventKind.LINKS, "2>1 2>3")
    assert phases(newer, isolated)[-1] == (2.0, Phase.ELECTING)


def test_majority_accounts_for_paused_and_new_nodes() -> None:
    paused = [Event(1.0, node, EventKind.PAUSED) for node in (2, 3)]
    assert phases(*paused, Event(2.0, 2, EventKind.RESUMED))[1:] == [
        (1.0, Phase.DOWN),
        (2.0, Phase.RESUMING),
    ]
    joined = [Event(1.0, 4, EventKind.STARTED), Event(1.1, 1, EventKind.VOTERS, "1,2,3,4")]
    killed = Event(2.0, 3, EventKind.STOPPED)
    assert phases(*joined, killed)[-1][1] is Phase.STARTING, "the majority of four is three"


def test_reports_state_intervals_per_node() -> None:
    events = [
        *HEALTHY_CLUSTER,
        Event(1.0, 1, EventKind.STOPPED),
        Event(2.0, 1, EventKind.STARTED),
        Event(3.0, 1, EventKind.SERVING),
        Event(4.0, 2, EventKind.PAUSED),
        Event(5.0, 2, EventKind.RESUMED),
    ]
    intervals = states(events, 6.0)
    assert intervals[1] == [
        (0.0, 1.0, State.LEADER),
        (1.0, 2.0, State.DOWN),
        (2.0, 3.0, State.STARTING),
        (3.0, 6.0, State.FOLLOWER),
    ]
    assert [state for _, _, state in intervals[2]] == [State.FOLLOWER, State.PAUSED, State.FOLLOWER]
    assert intervals[3] == [(0.0, 6.0, State.FOLLOWER)]


def test_merges_node_and_harness_events(tmp_path: Path) -> None:
    event_log, record = EventLog(), event_writer(tmp_path / "events")
    event_log.record(1, EventKind.STARTED)
    record(EventKind.SERVING, "")
    record(EventKind.LEADER, "7")
    event_log.record_links({(1, 2), (2, 1)})
    event_log.read(1, tmp_path / "events")
    event_log.read(2, tmp_path / "none")
    events = [(event.node, event.kind, event.detail) for event in event_log.ordered()]
    assert events == [
        (1, EventKind.STARTED, ""),
        (1, EventKind.SERVING, ""),
        (1, EventKind.LEADER, "7"),
        (HARNESS, EventKind.LINKS, "1>2 2>1"),
    ]
