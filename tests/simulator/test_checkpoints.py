"""Runs the checkpoint simulator, and checks that it finds injected bugs."""

from math import inf
from unittest.mock import patch

import pytest

from raftsql.replica.checkpoints import rules
from raftsql.replica.checkpoints.jobs import CheckpointJobs
from raftsql.replica.checkpoints.rules import Checkpoints, CopyProgress, Result, Sample
from raftsql.replica.files.background_jobs import BackgroundJobs
from raftsql.replica.reads.worker_pool import WorkerPool
from tests.engine.power_loss import PowerDisk
from tests.simulator.checkpoints import simulate

pytestmark = pytest.mark.slow

_finished = Checkpoints.finished


def stay_busy(self: Checkpoints, result: Result, now_ms: int) -> None:
    if result is not None:
        _finished(self, result, now_ms)


def fixed(value: object) -> property:
    return property(lambda _: value, lambda *_: None)


BUGS = {
    "postponed-round-stays-busy": (Checkpoints, "finished", stay_busy, "not (bounded|resumed)"),
    "progress-not-recorded": (Checkpoints, "_progress", fixed(CopyProgress()), "not bounded"),
    "read-pause-never-times-out": (rules, "MAX_READ_PAUSE_MS", inf, "read pause has not ended"),
    "no-hard-bound": (Sample, "bound_bytes", 1 << 60, "not bounded"),
    "scans-not-evicted": (BackgroundJobs, "evict", lambda _: None, "not bounded"),
    "scans-never-hurry": (rules, "HURRY_FRACTION", inf, "no hurry"),
    "results-not-stored": (WorkerPool, "store_results", lambda *_, **__: None, "not bounded"),
    "held-wal-not-synced": (PowerDisk, "sync_open_file", lambda *_: None, "not durable"),
    "failed-sync-retried": (CheckpointJobs, "_has_failed", fixed(False), "durable"),
}


def simulate_seeds(count: int) -> None:
    for seed in range(count):
        simulate(seed)


def test_checkpoints_keep_their_guarantees() -> None:
    simulate_seeds(10)


@pytest.mark.parametrize("bug", BUGS)
def test_simulator_finds_injected_bug(bug: str) -> None:
    owner, name, value, violation = BUGS[bug]
    with (
        patch.object(owner, name, value, create=True),
        pytest.raises(AssertionError, match=violation),
    ):
        simulate_seeds(50)
