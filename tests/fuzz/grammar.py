"""A grammar that generates random SQL for the current schema.

A word in braces expands to a random alternative of the rule with that name in `rules.py`. These
words are special:

- `{table}` is a table or view of the schema, and `{column}` is a column of the last `{table}`.
- `{other}` is any table, `{full}` is a full-text table, `{spatial}` is an R-tree, and `{view}` is a
  view. `{again}` repeats the last of these.
- `{shadow}` is a shadow table of a virtual table.
- `{n}` is a small number, and `{document}` is a long text.
- `{keys}`, `{rows}` and `{branches}` are lists that repeat one item, as an ORM's do.

All randomness comes from one generator, so a seed reproduces the same statements.
"""

import re
from collections import defaultdict
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Final

import apsw

from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.sql.access import fold_name
from raftsql_common.tokens import quoted
from tests.fuzz.rules import LISTS, REMEMBERED, RULES, UNBIASED

MAX_DEPTH: Final = 6
"""The nesting depth at which every rule expands to its first alternative, which ends the
recursion."""

_FACTORS: Final = (0.02, 0.3, 1, 1, 5)
_WORD: Final = re.compile(r"\{(\w+)\}")
_WEIGHTED: Final = re.compile(r"(?:(\d+)\* )?(.*)")


def _alternatives(rule: str) -> tuple[list[str], list[float]]:
    """Return the alternatives of a rule, and their weights."""
    joined = rule.replace("\n            ", " ").strip("\n ")
    texts = []
    weights = []
    for line in joined.split("\n"):
        for alternative in line.strip().split(" | "):
            match = _WEIGHTED.fullmatch(alternative)
            assert match is not None
            texts.append(match[2].replace("{nothing}", ""))
            weights.append(float(match[1] or 1))
    return texts, weights


class Grammar:
    """Generates statements for the most recently loaded schema."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.columns: dict[str, list[str]] = {}
        """The column names of each table, view and virtual table."""
        self._names: dict[str, list[str]] = defaultdict(list)
        """The names in the schema that each special word may expand to."""
        self._table = self._other = "t0"
        self._rules = {name: _alternatives(rule) for name, rule in RULES.items()}
        self._earlier: dict[str, list[str]] = {name: [] for name in REMEMBERED}

    def specialize(self) -> None:
        """Make some alternatives of each rule frequent, and others rare.

        A bug often needs the same few features several times, which is unlikely if all features
        are equally frequent.
        """
        for name, (_, weights) in self._rules.items():
            if name not in UNBIASED:
                weights[:] = [weight * self.rng.choice(_FACTORS) for weight in weights]

    def load_schema(self, path: Path) -> None:
        """Read the tables and columns of a database file."""
        with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
            connection.set_busy_timeout(10_000)
            self.read_schema(connection)

    def read_schema(self, connection: apsw.Connection) -> None:
        """Read the tables and columns that a connection sees."""
        schema = Schema(connection.execute(OBJECTS_SQL).fetchall())
        self.columns = {}
        self._names = defaultdict(list)
        for name, kind in sorted(schema.kinds.items()):
            if name.startswith("sqlite_"):
                continue
            if kind == "shadow":
                self._names["shadow"].append(name)
                continue
            self._names["table"] += [name] * (1 if kind == "view" else 3)
            self._names["other"].append(name)
            if kind == "view":
                self._names["view"].append(name)
            elif fold_name(name) in schema.full_text:
                self._names["full"].append(name)
            elif f"{name}_node" in schema.kinds:
                self._names["spatial"].append(name)
            self.columns[name] = []
            with suppress(apsw.Error):
                rows = connection.execute("SELECT name FROM pragma_table_info(?)", (name,))
                self.columns[name] = [str(column) for (column,) in rows]

    def generate(self, rule: str, depth: int = 0) -> str:
        """Return a random expansion of a rule."""
        rng = self.rng
        match rule:
            case "table":
                self._table = self._choose_table(rule)
                return quoted(self._table)
            case "other" | "full" | "spatial" | "view":
                self._other = self._choose_table(rule)
                return quoted(self._other)
            case "again":
                return quoted(self._other)
            case "shadow":
                return quoted(rng.choice(self._names[rule] or ["sqlite_schema"]))
            case "column":
                return quoted(rng.choice(self.columns.get(self._table) or ["a"]))
            case "n":
                return str(rng.randrange(rng.choice([4, 40])))
            case "document":
                words = (f"w{rng.randrange(10**6)} x" for _ in range(rng.choice([5, 500])))
                return f"'{' '.join(words)}'"
        if rule in LISTS:
            return self._list(*LISTS[rule], depth)
        earlier = self._earlier.get(rule)
        if earlier and rng.random() < 0.6:
            return rng.choice(earlier[-4:])
        texts, weights = self._rules[rule]
        text = self.expand(rng.choices(texts, weights)[0] if depth < MAX_DEPTH else texts[0], depth)
        if earlier is not None:
            earlier.append(text)
        return text

    def _list(self, separator: str, usual: str, unusual: str, depth: int) -> str:
        """Return a list of identical items, sometimes with another item among them."""
        items = [self.expand(usual, depth)] * self.rng.choice([1, 2, 3, 5, 40])
        if self.rng.random() < 0.3:
            items.insert(self.rng.randint(0, len(items)), self.expand(unusual, depth))
        return separator.join(items)

    def _choose_table(self, kind: str) -> str:
        """Return a table of the given kind. Consecutive statements often use the same table."""
        names = self._names[kind] or self._names["other"] or ["t0"]
        if self._table in names and self.rng.random() < 0.4:
            return self._table
        return self.rng.choice(names)

    def expand(self, line: str, depth: int = 0) -> str:
        """Expand the words in braces in a line."""
        return _WORD.sub(lambda word: self.generate(word[1], depth + 1), line)
