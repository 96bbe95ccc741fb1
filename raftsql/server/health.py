"""Finds the problems that need an operator's attention, although the node still serves.

A job that is stuck raises no error, so the monitor measures how long due work goes without a
success. It counts its own checks instead of reading a clock. It thereby leaves out the time in
which the process was suspended, or in which the work had to wait for one long write.

The problems make the status `degraded`. They don't affect `/readyz`, because they tend to appear on
all nodes at once.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from raftsql.replica.database import Upkeep
from raftsql.util.jobs import REMINDER_SECONDS, Job

log = logging.getLogger("raftsql.server")

CHECK_SECONDS = 5.0

OVERDUE_SECONDS = 600.0
"""The time for which due work may go without a success."""

SLOWEST_BYTES_PER_SECOND: Final = 512 << 10
"""The speed that determines the additional time for work that reads the whole database."""

SLOW_LINK_SECONDS: Final = 20.0
"""The time for which a leader's link may be slow, for example because of a large write."""

_RESTART: Final = "restart the node if this persists"


class Duty(NamedTuple):
    """Recurring work at the time of a check."""

    name: str
    pending: int | None
    """None if nothing is due. Otherwise a number that changes whenever the work succeeds."""
    advice: str
    extra_seconds: float = 0.0


def duties_of(
    jobs: Iterable[Job], upkeep: Upkeep, *, verified: int | None, verify_seconds: float
) -> Iterator[Duty]:
    """Yield the duties of a node. A later duty replaces an earlier one of the same name.

    Args:
        verified: The number of complete verifications, or None if this node doesn't verify.
        verify_seconds: The interval between verifications.
    """
    scan_seconds = upkeep.database_bytes / SLOWEST_BYTES_PER_SECOND
    for job in jobs:
        advice = job.on_error.advice or f"Read the node's log, and {_RESTART}"
        yield Duty(job.name, job.current_run, advice, scan_seconds if job.on_error.is_costly else 0)
    advice = (
        "Check the node's disk and memory, close other programs that use its database file, and"
        f" {_RESTART}"
    )
    long_reads = "Look for a long read with `raftsql status --activity`"
    yield Duty("checkpoint", upkeep.checkpoint, f"The WAL keeps growing. {long_reads}. {advice}")
    yield Duty("log_compaction", upkeep.compaction, f"The Raft log keeps growing. {advice}")
    # One verification may be incomplete, for example because it coincides with a restart.
    advice = "Run `raftsql verify` to see which node returns no checksum"
    yield Duty("verification", verified, advice, 2 * (verify_seconds + scan_seconds))


class _Wait(NamedTuple):
    duty: Duty
    seconds: float

    @property
    def is_overdue(self) -> bool:
        return self.seconds > OVERDUE_SECONDS + self.duty.extra_seconds


class HealthMonitor:
    """The problems of one database on this node."""

    def __init__(
        self, jobs: Callable[[], list[Job]], certificate_problems: Callable[[], list[str]]
    ) -> None:
        self._jobs = jobs
        self._certificate_problems = certificate_problems
        self._waits: dict[str, _Wait] = {}
        self._write: int | None = None
        self._seconds = 0.0
        self._slow_link_seconds = 0.0
        self._logged_at: dict[str, float] = {}

    def check(
        self, duties: Iterable[Duty], write: int | None, *, has_slow_link: bool = False
    ) -> None:
        """Update and log the problems. Call this every `CHECK_SECONDS`, with `Upkeep.write`."""
        is_excused = write is not None and write == self._write
        self._write = write
        self._seconds += CHECK_SECONDS
        self._slow_link_seconds = self._slow_link_seconds + CHECK_SECONDS if has_slow_link else 0
        waits = {}
        for duty in duties:
            seconds = 0.0
            before = self._waits.get(duty.name)
            if before and duty.pending is not None and duty.pending == before.duty.pending:
                seconds = before.seconds + (0 if is_excused else CHECK_SECONDS)
            waits[duty.name] = _Wait(duty, seconds)
        self._waits = waits
        self._log(self._logged_problems())

    def _log(self, problems: list[str]) -> None:
        self._logged_at = {text: self._logged_at.get(text, -math.inf) for text in problems}
        for text in problems:
            if self._seconds - self._logged_at[text] >= REMINDER_SECONDS:
                self._logged_at[text] = self._seconds
                log.warning("%s", text)

    def overdue(self) -> dict[str, bool]:
        """Return whether each duty is overdue."""
        return {name: wait.is_overdue for name, wait in self._waits.items()}

    @property
    def link_stays_slow(self) -> bool:
        """Whether this node has been a leader with a slow link for over `SLOW_LINK_SECONDS`."""
        return self._slow_link_seconds > SLOW_LINK_SECONDS

    def problems(self) -> list[str]:
        """Describe each problem and its remedy."""
        failures = [f"job {j.name} is failing: {j.failure}" for j in self._jobs() if j.failure]
        return [*failures, *self._logged_problems()]

    def _logged_problems(self) -> list[str]:
        """Return the problems other than failing jobs, which log their own errors."""
        return [*self._link_problems(), *self._overdue_problems(), *self._certificate_problems()]

    def _link_problems(self) -> Iterator[str]:
        if self.link_stays_slow:
            yield (
                "the leader's round trip to a majority exceeds the election timeout, so writes are"
                " slow. If only this node's link is bad, run `raftsql transfer`"
            )

    def _overdue_problems(self) -> Iterator[str]:
        for name, wait in self._waits.items():
            if wait.is_overdue:
                yield f"job {name} is overdue. {wait.duty.advice}"
