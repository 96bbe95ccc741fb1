"""Decides which changes pay, from the work that the copy has counted.

The search takes the most expensive slow statement, tries its candidates, and keeps the best one
that pays. When no statement is left, it drops each change that no longer pays beside the others.
"""

from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

import apsw

from raftsql.advisor.candidates import Change, candidates
from raftsql.advisor.trials import MAX_MS, Copy, Run, Sample, SampleFailed

SLOW_MS: Final = 1
"""The work from which a statement is slow."""

MIN_SHARE: Final = 0.01
"""The part of all statements' work that a change must save."""

SAVING_PER_LOSS: Final = 3
"""How many times the work that it adds to other statements a change must save."""

type Runs = dict[Sample, Run]
type Show = Callable[[str], None]


class Advice(NamedTuple):
    size_bytes: int
    build_seconds: float
    before: Runs
    after: Runs


def much_faster(before: Runs, after: Runs) -> list[Sample]:
    """Return the slow statements whose work is at least halved. Swap the arguments for losses."""
    return [s for s in before if before[s].work >= max(SLOW_MS, 2 * after[s].work)]


class Search:
    """The attributes describe the results so far, so an interrupted search is still of use."""

    def __init__(self, samples: list[Sample]) -> None:
        self.samples = sorted(samples, key=lambda sample: (-sample.total_ms, sample.sql))
        self.is_finished = False
        self.advice: dict[Change, Advice] = {}
        """The changes, in the order in which to apply them."""
        self.skipped: dict[Sample, str] = {}
        self.original: Runs = {}
        self.current: Runs = {}
        self._weights: dict[Sample, float] = {}
        self._known: dict[tuple[Sample, object], Run] = {}

    def run(self, copy: Copy, show: Show) -> None:
        self._measure_originals(copy, show)
        examined, trials = set[tuple[Sample, object]](), dict[Change, Runs | None]()
        numbers = count(1)
        while sample := next((s for s in self.slow() if self._key(s) not in examined), None):
            examined.add(self._key(sample))
            changes = self._candidates(copy, sample)
            for change in changes:
                if change not in trials:
                    show(f"trying change {next(numbers)}, with {len(self.advice)} found so far")
                    trials[change] = self._try(copy, change.sql)
            paying = {c: r for c in changes if (r := trials[c]) and self._pays(self.current, r)}
            if paying:
                best = min(paying, key=lambda change: self.total(paying[change]))
                self.advice.pop(best, None)  # A second ANALYZE includes the newer indexes.
                self.advice[best] = Advice(*copy.apply(best.sql), self.current, paying[best])
                self.current = paying[best]
                trials.clear()
        show("looking for needless changes")
        self._drop_needless(copy)
        self.is_finished = True

    def slow(self) -> list[Sample]:
        """Return the statements that are slow now, the most expensive first."""
        slow = (s for s, run in self.current.items() if run.work >= SLOW_MS)
        return sorted((s for s in slow if s not in self.skipped), key=self._cost, reverse=True)

    def total(self, runs: Runs) -> float:
        return sum(run.work * self._weights[sample] for sample, run in runs.items())

    def _cost(self, sample: Sample) -> float:
        return self.current[sample].work * self._weights[sample]

    def _key(self, sample: Sample) -> tuple[Sample, object]:
        return sample, self.current[sample].plan

    def _measure_originals(self, copy: Copy, show: Show) -> None:
        with copy.trying(""):
            for number, sample in enumerate(self.samples, 1):
                show(f"measuring statement {number} of {len(self.samples)}")
                try:
                    run = copy.run(sample, MAX_MS)
                except SampleFailed as error:
                    self.skipped[sample] = str(error)
                    continue
                # Most calls may be much faster than the sample, so the real total is the limit.
                self._weights[sample] = max(1, min(sample.calls, sample.total_ms / run.work))
                self.original[sample] = self.current[sample] = self._known[sample, run.plan] = run

    def _candidates(self, copy: Copy, sample: Sample) -> list[Change]:
        changes = candidates(sample.text, copy.tables())
        if changes is None:
            self.skipped[sample] = "it cannot be parsed"
        return changes if changes and self._cost(sample) >= self._min_saving(self.current) else []

    def _try(self, copy: Copy, sql: str, *, may_give_up: bool = True) -> Runs | None:
        """Return all runs after `sql`, or None if it fails, or slows a sample too much."""
        with suppress(SampleFailed, apsw.SQLError), copy.trying(sql):
            plans = {s: p for s in self.current if (p := copy.plan(s)) != self.current[s].plan}
            max_loss = sum(map(self._cost, plans)) / SAVING_PER_LOSS
            runs = dict(self.current)
            for sample, plan in plans.items():
                hopeless = runs[sample].work + max_loss / self._weights[sample]
                limit = min(hopeless, MAX_MS) if may_give_up else MAX_MS
                runs[sample] = run = self._known.get((sample, plan)) or copy.run(sample, limit)
                if run.is_cut_off and run.work < MAX_MS:
                    return None
                self._known[sample, plan] = run
            return runs
        return None

    def _min_saving(self, runs: Runs) -> float:
        """Return MIN_SHARE of the work, or less if no statement could save that much."""
        largest = max(run.work * self._weights[sample] for sample, run in runs.items())
        return min(MIN_SHARE * self.total(runs), largest / 2)

    def _pays(self, before: Runs, after: Runs) -> bool:
        loss = sum(max(0, after[s].work - before[s].work) * self._weights[s] for s in before)
        needed = max(self._min_saving(before), SAVING_PER_LOSS * loss)
        return self.total(before) - self.total(after) >= needed and bool(much_faster(before, after))

    def _drop_needless(self, copy: Copy) -> None:
        for change, advice in list(self.advice.items()):
            undo = copy.undo_sql(change)
            if (without := self._try(copy, undo, may_give_up=False)) is None:
                continue
            if self._pays(without, self.current):
                self.advice[change] = advice._replace(before=without, after=self.current)
            else:
                copy.apply(undo)
                del self.advice[change]
                self.current = without
