"""Request latency metrics by kind and outcome, and the slow statement log."""

from __future__ import annotations

import logging
import math
from enum import IntEnum
from itertools import groupby
from operator import itemgetter
from time import perf_counter
from typing import Any, Final, NamedTuple

from raftsql.replica.database import Read, TransactionRequest, Write
from raftsql.sql.commands import CommandKind, texts_in
from raftsql.util.histogram import Histogram

log = logging.getLogger("raftsql.slow")

MAX_SQL_CHARACTERS: Final = 2_000
"""Maximum length of a statement in the slow statement log."""

MAX_LINES_PER_SECOND: Final = 10
"""Maximum rate of slow statement records. Logging every slow statement would slow an overloaded
node further."""


class Kind(IntEnum):
    READ = 0
    WRITE = 1
    STEP = 2
    """A statement within a transaction."""
    COMMIT = 3
    SESSION = 4
    PAGE = 5
    """The next page of a result."""
    FORWARDED = 6
    """A request that this node forwarded to the leader."""


class Outcome(IntEnum):
    DONE = 0
    FAILED = 1
    """The statement ran and returned an error."""
    REJECTED = 2
    """The request did not complete, for example because of a timeout, overload or a leader
    change."""


# Looking up an enum member costs more than counting a request, so hot paths use these aliases.
READ, WRITE, STEP = Kind.READ, Kind.WRITE, Kind.STEP

DONE, FAILED, REJECTED = Outcome.DONE, Outcome.FAILED, Outcome.REJECTED

Request = Read | Write | TransactionRequest | None


class Client(NamedTuple):
    name: str = ""
    """The application name that the client reported."""
    peer: str = ""
    """The client's network address."""


MAX_NAME_CHARACTERS: Final = 64


def named_client(name: str, peer: str) -> Client:
    """Return a `Client` whose name is truncated and safe to print in the log."""
    shown = name[:MAX_NAME_CHARACTERS]
    return Client(
        "".join(character if character.isprintable() else "?" for character in shown), peer
    )


CompletedRequest = tuple[Kind, float, Outcome, Request, int, Client, str]
"""A tuple that describes a completed request. The fields are the kind, arrival time, outcome,
request, request number, client and trace ID."""

_GROUP_KEY: Final = itemgetter(0, 1, 2)
"""The key by which completed requests are grouped: kind, arrival time and outcome."""


class RequestMetrics:
    def __init__(self) -> None:
        self.cells = [[Histogram() for _ in Outcome] for _ in Kind]
        self.rejected = 0
        """The number of statements that failed validation."""
        self.slow = 0
        self.completed: list[CompletedRequest] = []
        """Completed requests that will be counted when their responses are sent.

        Modify this list only in place, because streams hold a reference to its `append` method.
        """
        self._slow_us: float = math.inf
        self._window = 0.0
        self._lines = 0

    def set_slow_ms(self, milliseconds: int) -> None:
        """Log statements that take longer than `milliseconds`. 0 disables the slow statement
        log."""
        self._slow_us = milliseconds * 1000 or math.inf

    def record_completed(self) -> None:
        """Record the latency of the completed requests. Call this just before sending responses."""
        if not self.completed:
            return
        batch = self.completed[:]
        self.completed.clear()
        now = perf_counter()
        for (kind, arrived, outcome), group in groupby(batch, _GROUP_KEY):
            requests = list(group)
            self.cells[kind][outcome].add(now - arrived, len(requests))
            microseconds = (now - arrived) * 1e6
            if microseconds > self._slow_us:
                self.slow += len(requests)
                for completed in requests:
                    self._log_slow(completed, microseconds, now)

    def _log_slow(self, completed: CompletedRequest, microseconds: float, now: float) -> None:
        kind, _, outcome, request, number, client, trace = completed
        if now - self._window > 1.0:
            if self._lines > MAX_LINES_PER_SECOND:
                log.warning(
                    "%d more slow statements were not logged", self._lines - MAX_LINES_PER_SECOND
                )
            self._window, self._lines = now, 0
        self._lines += 1
        if self._lines > MAX_LINES_PER_SECOND:
            return
        about: dict[str, Any] = {
            "milliseconds": round(microseconds / 1000, 1),
            "kind": kind.name.lower(),
            "outcome": outcome.name.lower(),
            "client": client.name,
            "peer": client.peer,
            "request": number,
        }
        if trace:
            about["trace_id"] = trace
        if isinstance(request, Write) and request.session:
            about |= {"session": request.session, "sequence": request.sequence}
        log.warning(
            "slow statement: %s", sql_of(request) or kind.name.lower(), extra={"about": about}
        )


def sql_of(request: Request) -> str:
    """Return the SQL of a request without its parameter values."""
    match request:
        case Read():
            text = request.sql
        case Write(kind=kind) if kind is not CommandKind.WRITE or not request.body:
            text = "commit" if kind is CommandKind.WRITE else kind.name.lower().replace("_", " ")
        case Write():
            text = "; ".join(text for text, _ in texts_in(request.work, request.body))
        case TransactionRequest():
            text = "; ".join(statement.sql for statement in request.statements)
        case _:
            text = ""
    return shortened(text, MAX_SQL_CHARACTERS)


def shortened(text: str, characters: int) -> str:
    return text if len(text) <= characters else f"{text[:characters]}…"
