"""Decides which changes to recommend, from the work that the trial database has counted.

The search takes the most expensive slow statement, tries its candidates, and keeps the best one
that pays. When no statement is left, it drops each change that no longer pays beside the others.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from raftsql.advisor.candidates import Candidate, candidates
from raftsql.advisor.trials import MAX_WORK, Measurement, Plan, Sample, SampleFailed, TrialDatabase

SLOW_WORK: Final = 1
"""The work from which a statement is slow."""

MIN_SAVING: Final = 0.05
"""The work that a change must save, as a part of the most expensive statement's."""

SAVING_PER_LOSS: Final = 3
"""How many times the work that it adds to other statements a change must save."""

type Measurements = dict[Sample, Measurement]


class Advice(NamedTuple):
    size_bytes: int
    build_seconds: float
    before: Measurements
    after: Measurements


def much_faster(before: Measurements, after: Measurements) -> list[Sample]:
    """Return the slow statements whose work is at least halved. Swap the arguments for losses."""
    return [s for s in before if before[s].work >= max(SLOW_WORK, 2 * after[s].work)]


class Search:
    """The attributes describe the results so far, so an interrupted search is still of use."""

    def __init__(self, samples: list[Sample]) -> None:
        self.samples = sorted(samples, key=lambda each: each.total_ms, reverse=True)
        self.advice: dict[Candidate, Advice] = {}
        """The changes, in the order in which to apply them."""
        self.skipped: dict[Sample, str] = {}
        self.original: Measurements = {}
        self.current: Measurements = {}
        self.is_finished = False
        self._weights: dict[Sample, float] = {}
        """The number of calls for which each sample stands."""
        self._measured: dict[tuple[Sample, Plan], Measurement] = {}
        """A sample runs only once with each plan."""
        self._trials: dict[Candidate, Measurements | None] = {}
        """The results of the candidates that were tried since the last change."""

    def run(self, database: TrialDatabase, show: Callable[[str], None]) -> None:
        """Search, and tell `show` about the progress."""
        with database.trying(""):
            for number, sample in enumerate(self.samples, 1):
                show(f"measuring statement {number} of {len(self.samples)}")
                self._measure_original(database, sample)
        examined = set[tuple[Sample, Plan]]()
        while waiting := [s for s in self.slow() if (s, self.current[s].plan) not in examined]:
            show(f"changes found: {len(self.advice)}, slow statements left: {len(waiting)}")
            examined.add((waiting[0], self.current[waiting[0]].plan))
            self._improve(database, waiting[0])
        show("looking for needless changes")
        self._drop_needless(database)
        self.is_finished = True

    def slow(self) -> list[Sample]:
        """Return the statements that are slow now, the most expensive first."""
        costs = self._costs(self.current)
        slow = (s for s in costs if self.current[s].work >= SLOW_WORK and s not in self.skipped)
        return sorted(slow, key=costs.__getitem__, reverse=True)

    def total(self, measurements: Measurements) -> float:
        return sum(self._costs(measurements).values())

    def _costs(self, measurements: Measurements) -> dict[Sample, float]:
        """Return the work of all calls of each statement."""
        return {s: each.work * self._weights[s] for s, each in measurements.items()}

    def _measure_original(self, database: TrialDatabase, sample: Sample) -> None:
        try:
            found = database.measure(sample, MAX_WORK)
        except SampleFailed as error:
            self.skipped[sample] = str(error)
            return
        # Most calls may be much faster than the sample, so the real total limits its weight.
        self._weights[sample] = max(1, min(sample.calls, sample.total_ms / found.work))
        self.original[sample] = self.current[sample] = self._measured[sample, found.plan] = found

    def _improve(self, database: TrialDatabase, sample: Sample) -> None:
        """Apply the best of a statement's candidates, if any pays."""
        costs = self._costs(self.current)
        if costs[sample] < MIN_SAVING * max(costs.values()):
            return
        changes = candidates(sample.exact_sql, database.tables())
        if changes is None:
            self.skipped[sample] = "it cannot be parsed"
            return
        paying = {}
        for change in changes:
            if change not in self._trials:
                self._trials[change] = self._try(database, change.sql, may_give_up=True)
            if (after := self._trials[change]) and self._pays(self.current, after):
                paying[change] = after
        if paying:
            best = min(paying, key=lambda change: self.total(paying[change]))
            self.advice.pop(best, None)  # A second ANALYZE also covers the newer indexes.
            self.advice[best] = Advice(*database.apply(best.sql), self.current, paying[best])
            self.current = paying[best]
            self._trials.clear()

    def _try(self, database: TrialDatabase, sql: str, *, may_give_up: bool) -> Measurements | None:
        """Measure every statement whose plan `sql` changes, and return all measurements.

        Return None if a sample fails or, with `may_give_up`, becomes too slow for `sql` to pay.
        """
        with suppress(SampleFailed), database.trying(sql):
            plans = {sample: database.plan(sample) for sample in self.current}
            changed = {s: each for s, each in self.current.items() if each.plan != plans[s]}
            max_loss = self.total(changed) / SAVING_PER_LOSS
            result = dict(self.current)
            for sample, before in changed.items():
                limit = MAX_WORK
                if may_give_up:
                    limit = min(limit, before.work + max_loss / self._weights[sample])
                key = sample, plans[sample]
                after = self._measured.get(key) or database.measure(sample, limit)
                if may_give_up and after.is_cut_off and not before.is_cut_off:
                    return None
                result[sample] = self._measured[key] = after
            return result
        return None

    def _pays(self, before: Measurements, after: Measurements) -> bool:
        old, new = self._costs(before), self._costs(after)
        saving = sum(old.values()) - sum(new.values())
        loss = sum(max(0, new[sample] - old[sample]) for sample in old)
        needed = max(MIN_SAVING * max(old.values()), SAVING_PER_LOSS * loss)
        return saving >= needed and bool(much_faster(before, after))

    def _drop_needless(self, database: TrialDatabase) -> None:
        """Measure each change again by undoing it alone, and drop it unless it still pays."""
        for change, advice in list(self.advice.items()):
            undo = database.undo_sql(change)
            without = self._try(database, undo, may_give_up=False)
            if without is None:
                continue
            if self._pays(without, self.current):
                self.advice[change] = advice._replace(before=without, after=self.current)
            else:
                database.apply(undo)
                del self.advice[change]
                self.current = without
