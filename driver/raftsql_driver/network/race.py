"""The rule for connecting, without any I/O. Both drivers and the commands follow it.

As in Happy Eyeballs (RFC 8305), attempts race each other:

1. While no node has answered, a further attempt starts after a short delay, and the earlier ones
   stay open. The attempts cycle through the addresses, so even a single address is dialed again.
   It may be a load balancer, which chooses a node for each connection.
2. The first node that answers wins, and the client proves its password only there. If the client
   already has a token, every attempt sends it, after the TLS handshake if there is one. A TCP
   connection is not an answer, because the kernel accepts connections for a frozen process.
3. A failed attempt is followed at once by an address that has not been tried. The race is lost when
   all attempts have failed, or at the deadline. An attempt has no timeout of its own, so a slow
   name server, link or client only takes longer.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple, Protocol

from raftsql_driver.errors import Unavailable

ATTEMPT_DELAY_S: Final = 0.25
"""Seconds after which the next attempt starts. Once every address has been tried, the delay is at
least half of the time so far, so that waiting clients don't flood an overloaded node."""

MAX_OPEN_ATTEMPTS: Final = 8
"""Maximum number of attempts with a socket. A further attempt replaces the oldest."""

MAX_REDIALS: Final = 9
"""Maximum number of refused or dropped connections after which a URL's only address is dialed
again. A load balancer passes on the refusal of a dead node."""


class Stage(StrEnum):
    """The stages of an attempt, in order."""

    LOOKUP = "lookup"
    CONNECTION = "connection"
    TLS = "TLS"
    LOGIN = "login"


class Dropped(Unavailable):
    """A connection was refused or closed without an explanation from a node."""


class NoAnswer(Unavailable):
    """A race has ended while an attempt was still waiting, so a node may only be busy."""


class DialTarget(NamedTuple):
    """What an attempt connects to."""

    node: str
    address: Any = None
    """An address family and a socket address, or None if the node has not been looked up."""


class Attempt(Protocol):
    """One connection in a race. It reports to `resolved`, `answered` and `failed`."""

    @property
    def stage(self) -> Stage: ...

    def close(self) -> None: ...


class Race[A: Attempt]:
    """Decides when to start and to close the attempts to connect to one of several nodes."""

    def __init__(
        self,
        nodes: Sequence[str],
        now: float,
        seconds: float,
        *,
        balancer: str = "",
        patience: float = math.inf,
    ) -> None:
        """Prepare a race among `nodes`, in order of preference, that lasts at most `seconds`.

        `balancer` is the URL's address if it has only one. A caller that has an open stream to fall
        back on sets `patience`, the time that it waits for an answer after the first lookup.
        """
        self.attempts: dict[A, DialTarget] = {}
        """The open attempts, oldest first."""
        self.winner: A | None = None
        self.answer_seconds = 0.0
        """The time from the first lookup's end to the winner's answer."""
        self._nodes = list(nodes)
        self._untried = deque(DialTarget(node) for node in nodes)
        self._tried: deque[DialTarget] = deque()
        """The targets in the order in which they are dialed again."""
        self._began = now
        self.deadline = now + seconds
        self._dialing_since: float | None = None
        self._next_at = now
        self._patience = patience
        self._balancer = balancer
        self._redials = MAX_REDIALS
        self._failures: dict[str, tuple[Stage, str]] = {}

    def advance(self, now: float, start: Callable[[DialTarget], A]) -> float:
        """Start an attempt if one is due, and return the seconds until the next call is.

        Raises Unavailable, with each node's problem, if the race is lost.
        """
        deadline = self.deadline
        if self.winner is None and self._dialing_since is not None:
            deadline = min(deadline, self._dialing_since + self._patience)
        if now >= deadline or not (self.attempts or self._untried):
            raise self.error(deadline)
        if self.winner is not None:
            return deadline - now
        if now >= self._next_at:
            if target := self._next_target():
                self._make_room()
                self.attempts[start(target)] = target
            self._next_at = now + self._delay(now)
        return min(deadline, self._next_at) - now

    def _next_target(self) -> DialTarget | None:
        if self._untried:
            target = self._untried.popleft()
        else:
            lookups = {t for attempt, t in self.attempts.items() if attempt.stage is Stage.LOOKUP}
            if not (dialable := [t for t in self._tried if t not in lookups]):
                return None
            target = dialable[0]
        if target in self._tried:
            self._tried.remove(target)
        self._tried.append(target)
        return target

    def _make_room(self) -> None:
        sockets = [attempt for attempt in self.attempts if attempt.stage is not Stage.LOOKUP]
        if len(sockets) >= MAX_OPEN_ATTEMPTS:
            self._close(sockets[0])

    def _delay(self, now: float) -> float:
        return ATTEMPT_DELAY_S if self._untried else max(ATTEMPT_DELAY_S, self._elapsed(now) / 2)

    def _elapsed(self, now: float) -> float:
        return now - (self._began if self._dialing_since is None else self._dialing_since)

    def resolved(self, attempt: A, addresses: Sequence[Any], now: float) -> Any:
        """Record the result of an attempt's lookup, and return the address for it to connect to."""
        named = self.attempts[attempt]
        first, *others = (DialTarget(named.node, address) for address in addresses)
        self.attempts[attempt] = self._tried[self._tried.index(named)] = first
        self._untried.extendleft(reversed(others))
        if self._dialing_since is None:
            self._dialing_since = now
        self._next_at = now + self._delay(now)
        return first.address

    def answered(self, attempt: A, now: float) -> None:
        """Make an attempt the winner, and close the others. A failed login resumes the race."""
        self.winner = attempt
        self.answer_seconds = self._elapsed(now)
        interrupted = [self._close(other) for other in list(self.attempts) if other is not attempt]
        self._untried.extend(dict.fromkeys(interrupted))

    def exclude(self, seconds: float) -> None:
        """Postpone the deadline by the time that the client took to compute its password proof.

        That work can't be interrupted, and many processes that start together make it slow.
        Failing afterward would only make each of them do it again.
        """
        self._began += seconds
        self.deadline += seconds
        if self._dialing_since is not None:
            self._dialing_since += seconds

    def failed(self, attempt: A, error: Exception) -> None:
        """Close an attempt that has failed. The error's message must name the node."""
        stage = attempt.stage
        target = self._close(attempt)
        self.winner = None
        _note(self._failures, target.node, stage, str(error))
        if isinstance(error, Dropped) and target.node == self._balancer and self._redials:
            self._redials -= 1
            self._untried.append(target)
        if self._untried:
            self._next_at = -math.inf

    def error(self, now: float) -> Unavailable:
        """Return the error for a race that ends now. It names the stage that each node reached."""
        seconds = round(now - self._began, 2)
        failures = self._failures.copy()
        for attempt, (node, _) in self.attempts.items():
            problem = f"{node}: {attempt.stage} timed out after {seconds:g} s"
            _note(failures, node, attempt.stage, problem)
        problems = [failures[node][1] for node in self._nodes if node in failures]
        kind = NoAnswer if self.attempts else Unavailable
        return kind("; ".join(problems) or f"{self._nodes[0]}: no time left to connect")

    def _close(self, attempt: A) -> DialTarget:
        attempt.close()
        return self.attempts.pop(attempt)

    def close(self) -> None:
        """Close the open attempts. To keep the winner, first remove it from `attempts`."""
        for attempt in list(self.attempts):
            self._close(attempt)


def _note(failures: dict[str, tuple[Stage, str]], node: str, stage: Stage, problem: str) -> None:
    """Keep the problem of a node's furthest attempt. It may listen on only one of its addresses."""
    stages = list(Stage)
    if node not in failures or stages.index(stage) > stages.index(failures[node][0]):
        failures[node] = stage, problem
