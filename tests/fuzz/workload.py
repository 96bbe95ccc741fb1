"""Chooses the steps of a round of the `replicas` fuzzer."""

import re
from collections import deque
from random import Random
from typing import Final

from raftsql_common.stored_types import Settings, Value
from tests.fuzz import steps
from tests.fuzz.grammar import Grammar
from tests.fuzz.replica_set import NODES
from tests.fuzz.steps import Execute, ExecuteMany, Request, Script, Step

SETUP: Final = (
    ["create_table"] * 3
    + ["create_virtual"] * 2
    + ["create_index"]
    + ["fill"] * 6
    + ["create_view"] * 3
    + ["create_trigger"]
)
"""The rules of the first statements, which create a schema and some rows."""

VALUES: Final[tuple[Value, ...]] = (None, -1.5, 2**63 - 1, "x y", "7", "{}", "a\0b", b"\xff", "")
"""The values of parameters, besides small integers."""

PREFIXES: Final = (";", " ; ;", "-- comment\n", "/* ; */", "\n\t", "/**/;", "\ufeff")
SUFFIXES: Final = (
    ";",
    ";;",
    " -- comment",
    "; /* comment */",
    ";\n-- comment\n;",
    ";\f",
    ";\ufeff",
)
SPACES: Final = (" /* comment */ ", "/**/", "\n", " -- ;\n")

_PARAMETER: Final = re.compile(r"(?<=[ (])\?(?=[ ,)]|$)")


def count_parameters(sql: str) -> int:
    return len(_PARAMETER.findall(sql))


class Workload:
    """A random client, and random events in the cluster.

    Each instance has its own mix of steps and its own variant of the grammar.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.grammar = Grammar(rng)
        self.grammar.specialize()
        self._setup = deque(SETUP)
        self._recent: deque[str] = deque(maxlen=8)
        """Statements to repeat. Each node has cached a different subset of them."""
        self._noise = rng.choice([0, 0.05, 0.3])
        """The probability that a statement gets comments, semicolons or a syntax error."""
        self._factors: dict[str, float] = {}
        if rng.random() < 0.5:  # Short transactions follow each other, and overlap the commits.
            self._factors = {"begin": 10, "commit": 5, "repeat": 3, "event": 0.4}

    def next_step(self, *, in_transaction: bool) -> Step:
        rng = self._rng
        generate = self.grammar.generate
        if self._setup:
            return Execute(generate(self._setup.popleft()))
        common = {"request": 50, "timeout": 2, "toggle": 1, "event": 16}
        if in_transaction:
            kind = self._choose(**common, savepoint=6, commit=6, rollback=1)
        else:
            kind = self._choose(**common, script=4, begin=7, watch=0.6)
        match kind:
            case "request":
                return self._request()
            case "timeout":
                request = rng.choice([self._request(), Execute(generate("slow"))])
                return steps.Timeout(request, rng.randrange(4))
            case "script":
                rules = rng.choices(["statement", "query"], [5, 1], k=rng.randint(1, 4))
                return Script([self._with_noise(f"{generate(rule)};") for rule in rules])
            case "savepoint":
                return Execute(self._with_noise(generate("savepoint")))
            case "toggle":
                return steps.Toggle(rng.choice(list(Settings.__members__)))
            case "watch":
                return steps.Watch(is_on=rng.random() < 0.7)
            case "event":
                return self._event()
        return {"begin": steps.Begin, "commit": steps.Commit, "rollback": steps.Rollback}[kind]()

    def _choose(self, **weights: float) -> str:
        """Return one of the names. Each weight is scaled by a factor that lasts for the round."""
        for name in weights:
            if name not in self._factors:
                self._factors[name] = self._rng.choice([0.4, 1, 2])
        scaled = [weight * self._factors[name] for name, weight in weights.items()]
        return self._rng.choices(list(weights), scaled)[0]

    def _event(self) -> Step:
        rng = self._rng
        match self._choose(replicate=8, catch_up=5, restart=1.5, elect=1, verify=0.5):
            case "replicate":
                return steps.Replicate()
            case "catch_up":
                return steps.CatchUp(rng.randrange(NODES), batch=rng.choice([1, 2, 5, 1_000]))
            case "restart":
                return steps.Restart(rng.randrange(NODES))
            case "elect":
                return steps.Elect(rng.randrange(NODES), kept=rng.choice([0, 1, 1_000]))
        return steps.Verify()

    def _request(self) -> Request:
        rng = self._rng
        rule = self._choose(statement=10, parameterized=3, query=5, repeat=6, alter=1)
        if rule == "repeat" and self._recent:
            sql = rng.choice(self._recent)
        else:
            sql = self._with_noise(self.grammar.generate("insert" if rule == "repeat" else rule))
            self._recent.append(sql)
        count = count_parameters(sql)
        if not count:
            return Execute(sql)
        if rng.random() < 0.3:
            return ExecuteMany(sql, [self._parameters(count) for _ in range(rng.randint(1, 6))])
        return Execute(sql, self._parameters(count))

    def _parameters(self, count: int) -> list[Value]:
        rng = self._rng
        count += rng.random() < 0.02
        return [
            rng.randrange(40) if rng.random() < 0.7 else rng.choice(VALUES) for _ in range(count)
        ]

    def _with_noise(self, sql: str) -> str:
        rng = self._rng
        words = sql.split(" ")
        words = [word for word in words if word]
        if rng.random() >= self._noise:
            return " ".join(words)
        cut = rng.randrange(len(words))
        head, tail = " ".join(words[:cut]), " ".join(words[cut:])
        match self._choose(prefix=3, suffix=3, space=3, lowercase=2, syntax_error=1):
            case "prefix":
                return rng.choice(PREFIXES) + " ".join(words)
            case "suffix":
                return " ".join(words) + rng.choice(SUFFIXES)
            case "space":
                return head + rng.choice(SPACES) + tail
            case "lowercase":
                return " ".join(words).lower()
        return " ".join(words[:cut] + words[cut + 1 :])
