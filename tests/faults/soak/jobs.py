"""Checks that every periodic job was still running in the second half of the soak test.

The jobs are those that the nodes' metrics list, so a new job is checked without being named here.
"""

import re
from typing import Any, Final, NamedTuple

from tests.faults.soak.cluster import DATABASES, SECOND

COMPACTION: Final = "log_compaction"
LEADER_JOBS: Final = frozenset({"archive_base", "archive_check", "archive_log", "verification"})
REQUIRED_JOBS: Final = LEADER_JOBS | {COMPACTION}
"""The jobs that are checked even if no node lists them."""
CONTINUOUS_JOBS: Final = re.compile(
    rf"link_to_node_\d+|database_{SECOND}|host_messages|http_server|monitoring_server"
)
"""The jobs that succeed only once, because they never return."""


class Runs(NamedTuple):
    """A job's successful runs on the leader, or on the node where it ran least often."""

    total: int
    recent: int
    """The runs in the second half of the test."""


def count_runs(samples: list[dict[str, Any]]) -> dict[tuple[str, str], Runs]:
    """Return the runs of each (job, database)."""
    result = {}
    for database in DATABASES:
        recent = [item["jobs"][database] for item in samples[len(samples) // 2 :]]
        histories = list(zip(*recent, strict=True))
        listed = {job for history in histories for counters in history for job in counters}
        for job in listed | REQUIRED_JOBS:
            if not CONTINUOUS_JOBS.fullmatch(job):
                choose = max if job in LEADER_JOBS else min
                by_node = (_runs_on_node(job, history) for history in histories)
                result[job, database] = choose(by_node, key=lambda runs: runs.recent)
    return result


def _runs_on_node(job: str, history: tuple[dict[str, int], ...]) -> Runs:
    counts = [counters[job] for counters in history if job in counters] or [0]
    return Runs(counts[-1], counts[-1] - counts[0])
