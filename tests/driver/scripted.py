"""Runs the driver's generators against scripted responses, with no network and a fake clock."""

from collections.abc import Callable
from typing import Any

import msgspec

from raftsql_common import frames as f
from raftsql_common.request_options import StatementOptions
from raftsql_common.stored_types import (
    Column,
    Done,
    ErrorCode,
    Failed,
    Statement,
    Work,
    WriteSessionOpened,
)
from raftsql_driver.failover.retries import KnownClusterState
from raftsql_driver.failover.session import Routes
from raftsql_driver.network.transport import ThreadTicket
from raftsql_driver.steps import Lost, Pause, Request, Send, Wait


class Clock:
    """A clock that the test advances manually."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


class Script:
    """Feeds scripted responses to a generator and records its requests."""

    def __init__(self, *nodes: str, leader: str = "") -> None:
        self.clock = Clock()
        self.state = KnownClusterState(Routes(nodes or ("a:1", "b:2", "c:3")), self.clock)
        self.state.session.random_bits = lambda _: 0  # Without tags, sequences are 1, 2, 3.
        self.state.routes.leader = leader
        self.requests: list[Request] = []
        self.sent: list[Send] = []
        self.paused: list[float] = []

    @property
    def nodes(self) -> list[str]:
        return [request.node for request in self.requests]

    @property
    def frames(self) -> list[Any]:
        return [request.frame for request in self.requests]

    def send(self, step: Send) -> ThreadTicket:
        """Simulate the cluster's `send` method."""
        self.sent.append(step)
        return ThreadTicket()

    def defer(self, call: Callable[[], None]) -> None:
        call()

    def with_session(self, number: int = 7) -> Script:
        self.state.session.number = number
        self.state.session.last_response_at = self.clock.now
        return self

    def play(self, steps: Any, *responses: Any) -> Any:
        """Run the generator to completion.

        A scripted response may also be an exception to raise, or a function that computes the
        response from the request.
        """
        remaining = list(responses)
        outcome = None
        try:
            while True:
                if isinstance(outcome, BaseException):
                    step = steps.throw(outcome)
                else:
                    step = steps.send(outcome)
                outcome = None
                if isinstance(step, Pause):
                    self.paused.append(step.seconds)
                    self.clock.now += step.seconds
                elif isinstance(step, Send):
                    outcome = self.send(step)
                else:
                    assert isinstance(step, Request | Wait), step
                    outcome = self._respond(step, remaining)
        except StopIteration as end:
            assert not remaining, f"the generator finished with unused responses: {remaining}"
            return end.value
        finally:
            steps.close()

    def _respond(self, step: Any, remaining: list[Any]) -> Any:
        if isinstance(step, Request):
            # Copy the frame, because the driver modifies it for a retry.
            frame = msgspec.structs.replace(step.frame)
            self.requests.append(Request(step.node, frame, step.deadline, step.serial))
            step.serial = step.serial or 5
        assert remaining, f"the script has no response for {step}"
        response = remaining.pop(0)
        if isinstance(response, Callable):
            response = response(step)
        return response


def run(sql: str = "INSERT INTO t VALUES(1)", level: int = 0) -> f.Run:
    return f.Run(
        0, Work.EXECUTE, f.encode(Statement(sql)), options=StatementOptions(consistency=level)
    )


def result(response: Any, index: int = 9) -> f.Result:
    return f.Result(0, msgspec.Raw(f.encode(response)), index)


def done(changes: int = 1) -> f.Result:
    return result(Done(changes, 3))


def rejection(rejection: ErrorCode, code: int = 0, message: str = "no") -> f.Result:
    return result(Failed(rejection, code, message))


def opened(number: int = 7) -> f.Result:
    return result(WriteSessionOpened(number))


def page(*rows: list[Any], cursor: int = 0) -> f.Page:
    columns = [Column("x", "INTEGER")]
    return f.Page(0, columns, msgspec.Raw(f.encode(list(rows))), cursor, 12)


def error_response(error_code: ErrorCode, leader: str = "") -> f.ErrorResponse:
    return f.ErrorResponse(0, error_code, f"because {error_code.name}", leader)


LOST = Lost("the stream broke", sent=True)
UNSENT = Lost("not reachable", sent=False)
LATE = Lost("timed out waiting for a response", sent=True, timed_out=True)
