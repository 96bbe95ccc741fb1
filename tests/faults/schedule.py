"""Generates the schedule of faults from a seed.

The schedule is fixed before the run starts, so a seed always yields the same faults at the same
times. The affected nodes are chosen at injection time, because the choice depends on which node is
the leader. Up to two faults may overlap.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from tests.faults.nemesis import CHILD_FAULTS, FAULTS

WARM_UP_S: Final = 1.0
"""Time in seconds without faults at the start of a run. This period provides a baseline."""
COOL_DOWN_S: Final = 2.0
"""Time in seconds without faults at the end of a run.

A fault in this period would have no observable effect.
"""
DURATION_S: Final = (0.5, 3.5)
IN_TURN_DURATION_S: Final = (1.5, 3.5)
"""The duration of a fault in `plan_in_turn`. The minimum leaves time for an election."""
CHILD_INTERVAL_S: Final = (1.0, 7.0)
QUIET_S: Final = (0.8, 2.5)
OVERLAP_PROBABILITY: Final = 0.3
"""Probability that a scheduled fault is accompanied by a second, overlapping fault."""


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault with its start time and duration, in seconds."""

    at: float
    fault: str
    duration: float
    seed: int
    """Seed for the random choices within the fault, such as the affected node or the loss rate."""

    def __str__(self) -> str:
        return f"{self.at:6.2f} s  {self.fault} for {self.duration:.2f} s"


def plan(seed: int, seconds: float, kinds: Sequence[str] = ()) -> list[ScheduledFault]:
    """Return the faults of a run, ordered by start time."""
    rng = random.Random(f"schedule {seed}")
    names = list(kinds) or [name for name, fault in FAULTS.items() if not fault.on_request]
    weights = [FAULTS[name].weight for name in names]
    schedule, at = [], WARM_UP_S
    while at < seconds - COOL_DOWN_S:
        fault = rng.choices(names, weights)[0]
        duration = min(rng.uniform(*DURATION_S), seconds - COOL_DOWN_S - at)
        schedule.append(ScheduledFault(at, fault, duration, rng.getrandbits(32)))
        second = rng.choices(names, weights)[0]
        offset = rng.uniform(0, duration * 0.7)
        if rng.random() < OVERLAP_PROBABILITY and _can_overlap(fault, second):
            # End both together, so that the second can't overlap with the next fault of its layer.
            schedule.append(
                ScheduledFault(at + offset, second, duration - offset, rng.getrandbits(32))
            )
        at += duration + rng.uniform(*QUIET_S)
    return sorted(schedule, key=lambda scheduled: scheduled.at)


def plan_in_turn(seed: int, seconds: float, kinds: Sequence[str]) -> list[ScheduledFault]:
    """Return a schedule that repeats all `kinds` in random order, without overlaps.

    Every kind occurs at least once, even if the schedule then exceeds `seconds`.
    """
    rng = random.Random(f"schedule {seed}")
    schedule, at = list[ScheduledFault](), WARM_UP_S
    while not schedule or at < seconds:
        for fault in rng.sample(kinds, len(kinds)):
            duration = rng.uniform(*IN_TURN_DURATION_S)
            schedule.append(ScheduledFault(at, fault, duration, rng.getrandbits(32)))
            at += duration + rng.uniform(*QUIET_S)
    return schedule


def add_child_faults(
    seed: int, seconds: float, schedule: list[ScheduledFault]
) -> list[ScheduledFault]:
    """Return `schedule` with additional faults of single databases."""
    rng = random.Random(f"children {seed}")
    weights = [FAULTS[name].weight for name in CHILD_FAULTS]
    added, at = [], 0.0
    while (at := at + rng.uniform(*CHILD_INTERVAL_S)) < seconds - COOL_DOWN_S:
        fault = rng.choices(CHILD_FAULTS, weights)[0]
        added.append(ScheduledFault(at, fault, 0.0, rng.getrandbits(32)))
    return sorted(schedule + added, key=lambda scheduled: scheduled.at)


def _can_overlap(first: str, other: str) -> bool:
    """Return whether two faults may overlap, which requires that each can be healed
    independently.
    """
    layers = {FAULTS[first].layer, FAULTS[other].layer}
    return len(layers) == 2 and "everything" not in layers
