"""The catalog workload, which creates, clones and drops databases.

Each database has a unique number in its rows, which exposes the data of an earlier database with
the same name. A change with an unknown outcome may still take effect later, so its name is not
used for another database.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final

import raftsql
from raftsql_common import routing
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient, ClusterUnreachable
from raftsql_shell.output import CommandError
from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.history import CoverageGap, Violation
from tests.faults.lifecycle import Event
from tests.faults.workloads.workload import READ, Endpoints, Workload, rows

CHANGE_S: Final = 60.0
ATTEMPT_S: Final = 3.0
RETRY_S: Final = 0.2

ABSENT: Final = "absent"
EMPTY: Final = "empty"
FILL: Final = """
    CREATE TABLE IF NOT EXISTS marker AS
    SELECT ? AS number, zeroblob(30000) AS padding FROM (VALUES (1), (2), (3), (4))
"""


class Catalog(Workload):
    name = "catalog"
    guarantee = "a database is complete or absent, and inherits no data from a dropped one"
    clients = 1

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._endpoints = Endpoints([])
        self._rng = self.rng(0)
        self._allowed: dict[str, list[object]] = {}
        """The contents that a read of each database may return."""
        self._retired: set[str] = set()
        self._violations: list[Violation] = []

    async def prepare(self, connection: Any) -> None:
        """Do nothing, because the workload creates its own databases."""

    async def work(self, client: int, endpoints: Endpoints) -> None:
        self._endpoints, numbers = endpoints, count(1)
        while not self.stopped:
            names = (name for n in count() if (name := f"scratch{n}") not in self._retired)
            source, clone = next(names), next(names)
            if not await self._change("create", source, EMPTY):
                continue
            number = next(numbers)
            contents = [(number,)] * 4
            self._allowed[source] = [contents]
            await self._check(source, fill=number)
            if not self.stopped and await self._change("clone", clone, contents, source):
                await self._drop(clone)
            await self._drop(source)

    async def _drop(self, name: str) -> None:
        while not self.stopped and await self._change("drop", name, ABSENT):
            pass

    async def _change(self, action: str, name: str, result: object, source: str = "") -> bool:
        """Try to change the catalog, check the effect, and return whether the database exists."""
        method = "DropDatabase" if action == "drop" else "CreateDatabase"
        fields = {"name": name} | ({"source": source} if source else {})
        admin = AdminClient(parse(self._endpoints.url))
        allowed = self._allowed.setdefault(name, [ABSENT])
        operation = self.history.begin(0, action, name, source or None)
        try:
            await asyncio.to_thread(admin.call, method, seconds=CHANGE_S, **fields)
        except ClusterUnreachable:  # The request was not sent.
            self.history.end(operation, CommitStatus.NEVER)
            await asyncio.sleep(RETRY_S)
        except CommandError as error:
            operation.argument = f"{source} ({error})".strip()
            allowed.append(result)
            self._retired.add(name)
        else:
            self.history.end(operation, CommitStatus.DONE)
            allowed[:] = [result]
        contents = await self._check(name)
        if contents == result:
            allowed[:] = [result]  # A change that has been observed must last.
        return contents != ABSENT

    async def _check(self, name: str, fill: int = 0) -> object:
        """Check and return a database's contents. If it stays unavailable, the run times out."""
        operation, contents = self.history.begin(0, READ, name), None
        while contents is None:
            with suppress(raftsql.Unavailable, raftsql.TimedOut, raftsql.OutcomeUnknown):
                contents = await self._read(name, fill)
            await asyncio.sleep(RETRY_S)
        self.history.end(operation, CommitStatus.DONE, contents)
        if contents not in self._allowed[name]:
            message = f"database {name} is {contents}, but must be one of {self._allowed[name]}"
            witness = [op for op in self.history.operations if op.key == name]
            self._violations.append(Violation(message, witness))
        return contents

    async def _read(self, name: str, fill: int) -> object:
        """Read a database through a random node. If `fill` is not 0, first write that number."""
        addresses = self._endpoints.addresses
        url = Endpoints(self._rng.sample(addresses, len(addresses)), database=name).url
        try:
            async with await raftsql.AsyncConnection.connect(
                url, autocommit=True, timeout=ATTEMPT_S, consistency=self.level
            ) as connection:
                if fill:
                    await connection.execute(FILL, (fill,))
                return await rows(connection, "SELECT number FROM marker")
        except raftsql.OperationalError as error:
            if routing.unknown_database(name) in str(error):
                return ABSENT
            if "no such table" in str(error):
                return EMPTY
            raise

    async def finish(self, connection: Any) -> None:
        async with asyncio.timeout(CHANGE_S):
            await asyncio.gather(*map(self._check, self._allowed))

    def violations(self) -> list[Violation]:
        return self._violations

    def coverage_gaps(self, events: Sequence[Event]) -> list[CoverageGap]:
        done = [op for op in self.history.operations if op.done]
        missing = {"create", "clone", "drop"} - {op.name for op in done}
        gaps = [CoverageGap(f"no {action} of a database succeeded") for action in sorted(missing)]
        created = [op.key for op in done if op.name in ("create", "clone")]
        if len(created) == len(set(created)):
            gaps.append(CoverageGap("no database name was reused"))
        return gaps

    def summary(self) -> str:
        counts = Counter(f"{op.name} {op.status.value}" for op in self.history.operations)
        return ", ".join(f"{kind} {number}" for kind, number in sorted(counts.items()))
