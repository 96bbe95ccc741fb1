"""A property-based test of random journal operations, faults and crashes against a model."""

from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftsql.storage.errors import JournalPoisoned
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss
from tests.storage.model import (
    Append,
    Compact,
    Model,
    Reset,
    Step,
    Vote,
    apply_step,
    contents,
    opened,
)

SEEDS = st.integers(0, 1 << 30)
STEPS = st.one_of(
    st.builds(
        Append,
        count=st.integers(1, 70),
        payload_bytes=st.one_of(st.integers(0, 80), st.integers(0, 3000)),
        replaced=st.one_of(st.just(0), st.integers(0, 120)),
        new_term=st.booleans(),
    ),
    st.just(Vote()),
    st.builds(Compact, percent=st.integers(1, 100)),
    st.builds(Reset, ahead=st.integers(-30, 30)),
)


class JournalMachine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.files = MemoryFiles()
        self.journal = opened(self.files)
        self.model = Model()

    @rule(step=STEPS)
    def run_step(self, step: Step) -> None:
        self.model = apply_step(self.journal, self.model, step)

    @rule(step=STEPS, fault=st.sampled_from(Fault), call=st.integers(1, 8), seed=SEEDS)
    def run_step_with_fault(self, step: Step, fault: Fault, call: int, seed: int) -> None:
        before = self.model
        self.files.fail_at(call, fault)
        try:
            self.model = apply_step(self.journal, before, step)
        except (JournalPoisoned, PowerLoss) as error:
            self.files.forget_faults()
            self._restart(
                [before, before.after(step)], crash=isinstance(error, PowerLoss), seed=seed
            )
        self.files.forget_faults()

    @rule(seed=SEEDS, crash=st.booleans(), clean=st.booleans())
    def restart(self, seed: int, crash: bool, clean: bool) -> None:
        if clean:
            self.journal.close()
        self._restart([self.model], crash=crash, seed=seed)

    @rule(seed=SEEDS, fault=st.sampled_from(Fault), call=st.integers(1, 20))
    def restart_with_fault(self, seed: int, fault: Fault, call: int) -> None:
        self.files.crash(Random(seed))
        self.files.fail_at(call, fault)
        try:
            self.journal = opened(self.files)
        except (JournalPoisoned, PowerLoss) as error:
            self.files.forget_faults()
            self._restart([self.model], crash=isinstance(error, PowerLoss), seed=seed)
        self.files.forget_faults()

    @invariant()
    def journal_matches_model(self) -> None:
        assert contents(self.journal) == self.model

    def _restart(self, allowed: list[Model], *, crash: bool, seed: int) -> None:
        if crash:
            self.files.crash(Random(seed))
        self.journal = opened(self.files)
        self.model = contents(self.journal)
        assert self.model in allowed


JournalMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
test_journal_matches_model = pytest.mark.slow(JournalMachine.TestCase)
