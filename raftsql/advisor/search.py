"""Decides which changes to recommend, from the work that the trial database has counted.

The search takes the most expensive slow statement, tries its candidates, and keeps the best one
that pays. If the one that helps would slow another statement, it looks for a remedy for that one.
When no statement is left, it drops each change that no longer pays beside the others.
"""

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from raftsql.advisor.candidates import Candidate, TableSchema, column_indexes, text_indexes
from raftsql.advisor.planner import Change, Plan
from raftsql.advisor.samples import Sample, SampleFailed, StatementTotals, stand_in, written_table
from raftsql.advisor.trials import MAX_WORK, Cost, Measurement, TrialDatabase
from raftsql.sql.access import fold_name
from raftsql_common.tokens import quoted
from raftsql_shell.output import pluralize

SLOW_WORK: Final[float] = 1
"""The work from which a call is slow."""

OUTLIER_WORK: Final = 25
"""The work from which a call is likely to be a statement's slowest on a busy node too."""

SINGLE_CALL_WORK: Final = 1_000
"""The work from which a statement that ran only once can get advice."""

LOSS_FACTOR: Final = 3
"""How many times the work that a change adds to a call counts against it."""

TIE: Final = 0.9
"""The part of the best benefit with which a harmless or simpler change is preferred."""

MAX_CANDIDATES: Final = 30
"""Maximum number of changes to try for one statement. Most of them build an index."""

MAX_FROM_TEXT: Final = 300
"""Maximum number of indexes from a statement's text to show to the planner."""

_HARMFUL: Final = "what helps it would slow other calls too much"

type Measurements = dict[Sample, Measurement]


class Advice(NamedTuple):
    cost: Cost
    before: Measurements
    after: Measurements


def total(measurements: Measurements) -> float:
    """Return the work of all the calls for which the samples stand."""
    return sum(each.work * sample.weight for sample, each in measurements.items())


def benefit(before: Measurements, after: Measurements) -> float:
    """Return the measure that accepts and ranks a change."""
    if any(after[s].is_cut_off and not before[s].is_cut_off for s in before):
        return -math.inf
    savings = ((before[s].work - after[s].work) * s.weight for s in before)
    return sum(each if each > 0 else LOSS_FACTOR * each for each in savings)


def much_faster(before: Measurements, after: Measurements) -> list[Sample]:
    """Return the slow calls whose work is at least halved."""
    return [s for s in before if before[s].work >= max(SLOW_WORK, 2 * after[s].work)]


def much_slower(before: Measurements, after: Measurements) -> list[Sample]:
    """Return the calls whose work has at least doubled, however fast they are."""
    return [s for s in before if after[s].work >= 2 * before[s].work]


def by_statement(samples: Iterable[Sample]) -> dict[StatementTotals, list[Sample]]:
    groups: dict[StatementTotals, list[Sample]] = {}
    for sample in samples:
        groups.setdefault(sample.statement, []).append(sample)
    return groups


def _will_recur(sample: Sample, measured: Measurement) -> bool:
    """Return whether a slow call can justify a change. Any other still counts in the benefit."""
    if sample.statement.calls == 1 and sample.weight <= 1:
        return measured.work >= SINGLE_CALL_WORK
    return sample.is_usual or measured.work >= OUTLIER_WORK


def _helped(before: Measurements, after: Measurements) -> set[StatementTotals]:
    return {s.statement for s in much_faster(before, after) if _will_recur(s, before[s])}


class Search:
    """The attributes describe the results so far, so an interrupted search is still of use."""

    def __init__(self, samples: list[Sample]) -> None:
        self.samples = by_statement(sorted(samples, key=lambda each: each.statement.sql))
        self.advice: dict[Candidate, Advice] = {}
        """The changes, in the order in which to apply them."""
        self.skipped: dict[StatementTotals, str] = {}
        """The reasons why some or all calls of a statement were not measured."""
        self.verdicts: dict[StatementTotals, str] = {}
        """The reasons why a slow statement got no further advice."""
        self.original: Measurements = {}
        self.current: Measurements = {}
        self.is_finished = False
        self._tables: dict[str, TableSchema] = {}
        self._used_tables: dict[Sample, set[str]] = {}
        self._measured: dict[tuple[Sample, Plan], Measurement] = {}
        """A sample runs only once with each plan."""
        self._trials: dict[Change, Measurements] = {}
        """The results of the changes that were tried since the last one was adopted."""

    def run(self, database: TrialDatabase, show: Callable[[str], None]) -> None:
        """Search, and tell `show` about the progress."""
        self._tables = database.tables()
        with database.trying(""):
            for number, statement in enumerate(self.samples, 1):
                show(f"measuring statement {number} of {len(self.samples)}")
                self._measure_statement(database, statement)
        examined = set[tuple[StatementTotals, Plan]]()  # A new plan deserves a new attempt.
        while waiting := [
            samples
            for statement, samples in self.slow().items()
            if any((statement, self.current[each].plan) not in examined for each in samples)
        ]:
            show(f"changes found: {len(self.advice)}, slow statements left: {len(waiting)}")
            examined.update((each.statement, self.current[each].plan) for each in waiting[0])
            try:
                self._improve(database, waiting[0])
            except SampleFailed as error:
                self.verdicts[waiting[0][0].statement] = str(error)
        show("looking for needless changes")
        self._drop_needless(database)
        self.is_finished = True

    def slow(self) -> dict[StatementTotals, list[Sample]]:
        """Return the calls that are slow now. The most expensive statement comes first."""

        def cost(statement: StatementTotals) -> float:  # Which call was slowest must not matter.
            usual = [self.current[each].work for each in slow[statement] if each.is_usual]
            return statement.calls * sum(usual) / max(len(usual), 1)

        slow = by_statement(s for s, each in self.current.items() if each.work >= SLOW_WORK)
        return {each: slow[each] for each in sorted(slow, key=cost, reverse=True)}

    def gains(self, candidate: Candidate) -> list[Sample]:
        """Return the slow calls that a change helps, or for a remedy, those that it protects."""
        _, before, after = self.advice[candidate]
        return much_faster(before, after) or much_slower(after, before)

    def losses(self, candidate: Candidate) -> list[Sample]:
        """Return the calls that all the advice makes much slower, and that this change affects.

        Undoing one change alone would hide a loss that either of two indexes causes.
        """
        found = []
        for sample in much_slower(self.original, self.current):
            causes = [c for c, (_, a, b) in self.advice.items() if a[sample].plan != b[sample].plan]
            if candidate in causes or not causes:
                found.append(sample)
        return found

    def _measure_statement(self, database: TrialDatabase, statement: StatementTotals) -> None:
        measured = [self._measure(database, s) for s in self.samples[statement] if s.sql]
        name, inserts = written_table(statement)
        table = self._tables.get(name)
        if table and statement.rows and not (inserts and any(measured)):
            self._measure(database, stand_in(statement, table, inserts=inserts))
        if statement.is_plain_insert and not table:
            self.skipped[statement] = "it inserts into a view, a virtual table or a dropped table"
        elif not statement.is_plain_insert and not measured:
            self.skipped[statement] = "no call was kept: it failed, was in a script, or didn't fit"

    def _measure(self, database: TrialDatabase, sample: Sample) -> bool:
        try:
            found = database.measure(sample, MAX_WORK)
            self._used_tables[sample] = {fold_name(table) for table, _ in database.opened(sample)}
        except SampleFailed as error:
            self.skipped[sample.statement] = str(error)
            return False
        self.original[sample] = self.current[sample] = self._measured[sample, found.plan] = found
        return True

    def _improve(self, database: TrialDatabase, slow: list[Sample]) -> None:
        """Adopt the best of the changes that help a statement's slow calls, if any pays."""
        statement = slow[0].statement
        if not (slow := [each for each in slow if _will_recur(each, self.current[each])]):
            self.verdicts[statement] = "nothing was tried, because only one call was slow"
            return
        changes = self._candidates(database, slow)
        helpful = self._helpful(database, changes, slow)
        if helpful and max(helpful.values()) <= 0:
            helpful |= self._helpful(database, self._remedied(database, next(iter(helpful))), slow)
        if (best := max(helpful.values(), default=0)) > 0:
            ties = [change for change in helpful if helpful[change] >= TIE * best]
            harmless = [c for c in ties if not much_slower(self.current, self._trials[c])]
            self._adopt(database, (harmless or ties)[0])
        elif helpful:
            self.verdicts[statement] = _HARMFUL
        elif indexes := sum(bool(change[0].index_name) for change in changes):
            self.verdicts[statement] = f"no index was found, in {pluralize(indexes, 'trial')}"
        else:
            self.verdicts[statement] = "no index was tried, because no candidate changes its plan"

    def _helpful(
        self, database: TrialDatabase, changes: list[Change], slow: list[Sample]
    ) -> dict[Change, float]:
        """Try changes, and return the benefit of each that helps one of these calls."""
        trials = {change: self._trial(database, change, slow) for change in changes}
        return {
            change: benefit(self.current, after)
            for change, after in trials.items()
            if slow[0].statement in _helped(self.current, after)
        }

    def _candidates(self, database: TrialDatabase, samples: list[Sample]) -> list[Change]:
        """Return the changes to try for calls of one statement, the simplest index first."""
        used = {name for sample in samples for name in self._used_tables[sample]}
        tables = [self._tables[name] for name in sorted(used & self._tables.keys())]
        changes = list[Change]()
        for sample in {self.current[each].plan: each for each in samples}.values():
            indexes = {index for table in tables for index in column_indexes(table)}
            from_text = text_indexes(sample.sql, self._tables, database.is_common)
            indexes.update(islice(from_text, MAX_FROM_TEXT))
            shortest_first = sorted(indexes, key=lambda index: (len(index.sql), index))
            changes += database.planner.wanted(sample, shortest_first)
        statistics = [(Candidate(f"ANALYZE {quoted(each.name)}", each.name),) for each in tables]
        return [*dict.fromkeys(changes)][:MAX_CANDIDATES] + statistics[:MAX_CANDIDATES]

    def _remedied(self, database: TrialDatabase, change: Change) -> list[Change]:
        """Combine a rejected change with each candidate of the call that loses most by it."""
        after = self._trials[change]
        victim = max(after, key=lambda s: (after[s].work - self.current[s].work) * s.weight)
        tables = {each.table for each in change}
        return [  # An ANALYZE comes last, so that it covers the new index.
            (*remedy, *change) if remedy[0].index_name else (*change, *remedy)
            for remedy in self._candidates(database, [victim])
            if all(each.table in tables and each not in change for each in remedy)
        ]

    def _adopt(self, database: TrialDatabase, change: Change) -> None:
        after = self._trials[change]
        for each in change:
            self.advice.pop(each, None)  # A second ANALYZE also covers the newer indexes.
            self.advice[each] = Advice(database.adopt(each), self.current, after)
        self.current = after
        self._tables = database.tables()
        self._trials.clear()

    def _trial(self, database: TrialDatabase, change: Change, first: list[Sample]) -> Measurements:
        """Return the measurements with a change. They are incomplete if it can't pay."""
        if change not in self._trials:
            self._trials[change] = self.current  # An index that can't be built changes nothing.
            with suppress(SampleFailed), database.trying(";".join(each.sql for each in change)):
                changed = self._changed(database, change)
                # A change can't save more than the work of the calls that it affects.
                max_loss = total({s: self.current[s] for s in changed}) / LOSS_FACTOR
                after = dict(self.current)
                for sample in sorted(changed, key=lambda each: each not in first):
                    before = self.current[sample]
                    limit = min(MAX_WORK, before.work + max_loss / sample.weight)
                    after[sample] = self._remeasure(database, sample, changed[sample], limit)
                    if after[sample].is_cut_off and not before.is_cut_off:
                        break
                self._trials[change] = after
        return self._trials[change]

    def _changed(self, database: TrialDatabase, change: Change) -> dict[Sample, Plan]:
        """Return the new plan of each sample whose plan differs in the running trial."""
        tables = {fold_name(each.table) for each in change}
        plans = {s: database.plan(s) for s in self.current if tables & self._used_tables[s]}
        return {sample: plan for sample, plan in plans.items() if plan != self.current[sample].plan}

    def _remeasure(
        self, database: TrialDatabase, sample: Sample, plan: Plan, limit: float
    ) -> Measurement:
        found = self._measured.get((sample, plan)) or database.measure(sample, limit)
        if limit == MAX_WORK or not found.is_cut_off:
            self._measured[sample, plan] = found
        return found

    def _drop_needless(self, database: TrialDatabase) -> None:
        """Measure each change again by undoing it alone, and drop it unless it still pays."""
        for candidate, advice in list(self.advice.items()):
            undo, without = database.undo_sql(candidate), dict(self.current)
            try:
                with database.trying(undo):
                    for sample, plan in self._changed(database, (candidate,)).items():
                        # Without a remedy, a call can take far longer than it ever did.
                        known = max(self.original[sample].work, self.current[sample].work)
                        limit = min(MAX_WORK, 4 * known + OUTLIER_WORK)
                        without[sample] = self._remeasure(database, sample, plan, limit)
            except SampleFailed:
                continue
            helped = _helped(without, self.current)
            harmed = set(much_slower(self.original, without))
            is_remedy = not harmed.isdisjoint(much_slower(self.current, without))
            if is_remedy or (helped and benefit(without, self.current) > 0):
                self.advice[candidate] = advice._replace(before=without, after=self.current)
            else:
                database.apply(undo)
                del self.advice[candidate]
                self.verdicts |= dict.fromkeys(helped, _HARMFUL)
                self.current = without
