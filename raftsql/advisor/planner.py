"""Asks SQLite's planner which indexes it would use, on a copy of the schema without rows.

An index takes less than a millisecond to create there, so every column can be tried. Unlike a
statement's text, its plan includes views, triggers and foreign keys.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import apsw

from raftsql.advisor.candidates import Candidate
from raftsql.advisor.samples import Sample, hiding_values
from raftsql_common.tokens import quoted

type Plan = tuple[str, ...]

type Change = tuple[Candidate, ...]
"""Candidates that are tried together."""

_INDEX_NAME: Final = re.compile(r"^(SCAN .*) USING COVERING INDEX .*| INDEX \S+")
"""The parts of a step that only name an index, or make a scan narrower."""


def plan_of(db: apsw.Connection, sample: Sample) -> Plan:
    """Set a connection up like the one on which a sample ran, and return the sample's plan."""
    db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, sample.is_under_lock)
    db.config(apsw.SQLITE_DBCONFIG_ENABLE_FKEY, sample.has_foreign_keys)
    steps = db.execute(sample.sql, sample.parameters, can_cache=False, explain=2)
    return tuple(str(step[-1]) for step in steps)


def _shape(plan: Plan) -> Plan:
    return tuple(_INDEX_NAME.sub(r"\1", step) for step in plan)


class Planner:
    def __init__(self, empty: apsw.Connection, definitions: Iterable[str]) -> None:
        self._db = empty
        # A virtual table creates its shadow tables, and SQLite its own, so those definitions fail.
        for sql in sorted(definitions, key=lambda each: not each.startswith("CREATE VIRTUAL")):
            with suppress(apsw.SQLError):
                empty.execute(sql.partition("\0")[0])  # SQLite has loaded no more than this.

    def follow(self, sql: str, full: apsw.Connection) -> None:
        """Repeat a change of the full copy, and adopt its statistics, which may not be UTF-8."""
        self._db.execute(f"{sql}; DELETE FROM sqlite_stat1")
        columns = ", ".join(f"CAST({name} AS BLOB)" for name in ("tbl", "idx", "stat"))
        rows = full.execute(f"SELECT {columns} FROM sqlite_stat1")
        self._db.executemany("INSERT INTO sqlite_stat1 VALUES (?, ?, ?)", rows)
        self._db.pragma("writable_schema", "RESET")

    @hiding_values()
    def wanted(self, sample: Sample, indexes: list[Candidate]) -> list[Change]:
        """Return the first index that leads to each new plan, and those that a plan combines.

        For example, an OR needs an index for each side, and a DELETE one for each foreign key.
        """
        old = _shape(plan_of(self._db, sample))
        wanted: dict[Plan, Change] = {}
        for index in indexes:
            wanted.setdefault(_shape(self._plan_with(sample, [index])), (index,))
        plan = self._plan_with(sample, indexes[::-1])  # Among equals, SQLite takes the newest.
        steps = "".join(f"{step} " for step in plan if _shape((step,))[0] not in old)
        if together := tuple(each for each in indexes if f" INDEX {each.index_name} " in steps):
            wanted.setdefault(_shape(plan), together)
        return [change for shape, change in wanted.items() if shape != old]

    def _plan_with(self, sample: Sample, indexes: list[Candidate]) -> Plan:
        created = []
        for index in indexes:
            with suppress(apsw.SQLError):  # Not every expression can be indexed.
                self._db.execute(index.sql, can_cache=False)
                created.append(index.index_name)
        try:
            return plan_of(self._db, sample)
        finally:
            for name in created:
                self._db.execute(f"DROP INDEX {quoted(name)}", can_cache=False)
