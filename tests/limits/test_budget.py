"""How the budget divides the event loop's time, with fake clocks and fake guests."""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from mmap import mmap
from typing import Any, cast

import pytest

from raftsql.limits import budget
from raftsql.limits.budget import LEDGER_BYTES, LOOP_SHARE, Guest, GuestBudget, PasswordBudget


class Loop:
    """An event loop in which time passes only when a guest uses it, or when the loop is idle."""

    def __init__(self) -> None:
        self.now = 100.0
        self.cpu_seconds = 0.0
        self.iteration = 0
        self.budget = GuestBudget()
        self._ready: list[Callable[[], None]] = []
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._ready.append(callback)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        heappush(self._timers, (self.now + seconds, next(self._order), callback))

    def work(self, seconds: float) -> None:
        self.now += seconds
        self.cpu_seconds += seconds

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end and (self._ready or self._timers):
            if not self._ready:
                self.now = max(self.now, self._timers[0][0])
            while self._timers and self._timers[0][0] <= self.now:
                self._ready.append(heappop(self._timers)[2])
            ready, self._ready = self._ready, []
            self.iteration += 1
            for callback in ready:
                callback()


class Client(Guest):
    """A guest that always has input, and whose slots each cause `seconds` of work in a task."""

    input_bytes = budget.SLOT_BYTES

    def __init__(self, loop: Loop, source: object, seconds: float, slots: int = -1) -> None:
        super().__init__(loop.budget, cast(socket.socket, None), None)
        self.iterations: list[int] = []
        """The iteration of the event loop in which each slot ran."""
        self.on_finished: Callable[[], Any] = lambda: None
        self._loop, self._seconds, self._slots = loop, seconds, slots
        loop.budget.add(self, source)

    def admit(self) -> None:
        self.source.readable[self] = None

    def use_slot(self) -> int:
        self.iterations.append(self._loop.iteration)
        self._loop.call_soon(lambda: self._loop.work(self._seconds))
        if len(self.iterations) == self._slots:
            self._budget.remove(self)
            self.on_finished()
        else:
            self.source.readable[self] = None
        return self.input_bytes


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Loop:
    loop = Loop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    monkeypatch.setattr(budget, "monotonic", lambda: loop.now)
    monkeypatch.setattr(budget, "thread_time", lambda: loop.cpu_seconds)
    return loop


@pytest.mark.parametrize("sources", [1, 200])
def test_all_guests_together_use_a_fixed_share_of_the_time(loop: Loop, sources: int) -> None:
    clients = [Client(loop, number % sources, 0.005) for number in range(200)]
    loop.run(20)
    assert loop.cpu_seconds == pytest.approx(20 * LOOP_SHARE, rel=0.05)
    iterations = [iteration for client in clients for iteration in client.iterations]
    assert len(set(iterations)) == len(iterations), "at most one full slot in each iteration"


@pytest.mark.parametrize("seconds", [0.005, 0.025])
def test_flood_of_small_slots_gets_no_more_than_full_ones(loop: Loop, seconds: float) -> None:
    clients = [Client(loop, source, seconds) for source in range(200)]
    for client in clients:
        client.input_bytes = 1
    loop.run(20)
    assert loop.cpu_seconds == pytest.approx(20 * LOOP_SHARE, rel=0.05)
    slots = Counter(iteration for client in clients for iteration in client.iterations)
    assert max(slots.values()) <= 8
    assert {slots[iteration] for iteration in sorted(slots)[10:]} == {1}, "after the first burst"


def test_busy_loop_keeps_up_with_several_logins_per_iteration(loop: Loop) -> None:
    def serve_other_clients() -> None:
        loop.work(0.05)
        for _ in range(3):
            Client(loop, "application", 0.0005, slots=1).input_bytes = 100
        loop.call_soon(serve_other_clients)

    loop.call_soon(serve_other_clients)
    loop.run(10)
    assert len(loop.budget.guests()) <= 3


def test_processes_with_one_ledger_divide_the_share_evenly(loop: Loop) -> None:
    ledger, clients = mmap(-1, LEDGER_BYTES), []
    for _ in range(16):
        loop.budget = GuestBudget(ledger)
        clients.append(Client(loop, "attacker", 0.002))
    loop.run(100)
    assert loop.cpu_seconds == pytest.approx(100 * LOOP_SHARE, rel=0.05)
    slots = [len(client.iterations) for client in clients]
    assert min(slots) > 0.8 * max(slots)


def test_flooded_processes_delay_each_step_of_a_login_only_briefly(loop: Loop) -> None:
    ledger = mmap(-1, LEDGER_BYTES)
    attacker = Client(loop, "attacker", 0, slots=1)
    flooded, loop.budget = GuestBudget(ledger), GuestBudget(ledger)
    for _ in range(1_000):
        flooded.charge(attacker.source, 0.001)
    login = Client(loop, "user", 0.0005, slots=3)
    loop.run(3 * budget.MAX_PAUSE_SECONDS)
    assert len(login.iterations) == 3


def test_expensive_slots_of_other_sources_do_not_delay_each_step_of_a_login(loop: Loop) -> None:
    for source in range(4):
        Client(loop, source, 0.025)
    loop.run(10)
    login = Client(loop, "user", 0.0005, slots=10)
    loop.run(1)  # One slot for each of the other sources takes 0.4 s.
    assert len(login.iterations) == 10


def test_changing_the_address_does_not_starve_other_sources(loop: Loop) -> None:
    addresses = count()

    def reconnect() -> None:
        Client(loop, next(addresses), 0.001, slots=1).on_finished = reconnect

    for _ in range(10):
        reconnect()
    login = Client(loop, "user", 0.001, slots=10)
    loop.run(2)
    assert len(login.iterations) == 10


def test_one_slow_slot_pauses_the_others_only_briefly(loop: Loop) -> None:
    Client(loop, "first", 5, slots=1)
    loop.run(1)
    login = Client(loop, "user", 0.0005, slots=3)
    loop.run(2 * budget.MAX_PAUSE_SECONDS)
    assert len(login.iterations) == 3


def test_processes_share_the_time_for_wrong_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    now, ledger = [100.0], mmap(-1, LEDGER_BYTES)

    def advance(seconds: float) -> None:
        now[0] += seconds

    def matches(password: str) -> bool:
        advance(0.1)
        return password == "right"

    monkeypatch.setattr(budget, "sleep", advance)
    for clock in ("monotonic", "thread_time"):
        monkeypatch.setattr(budget, clock, lambda: now[0])
    for attacked in [PasswordBudget(ledger) for _ in range(4)] * 50:
        assert not attacked.check(matches, "wrong")
    assert now[0] - 100 == pytest.approx(200 * 0.1 / budget.PASSWORD_SHARE, rel=0.05)

    began, other = now[0], PasswordBudget(ledger)
    assert all(other.check(matches, "right") for _ in range(3))
    assert now[0] - began == pytest.approx(0.3)
