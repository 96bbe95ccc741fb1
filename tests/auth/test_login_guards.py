"""Tests of login nonces and login throttling, including their memory limits."""

import itertools

import pytest

from raftsql.auth import login_guards
from raftsql.auth.login_guards import CHALLENGE_SECONDS, LoginThrottle, Nonces


def test_dropped_nonce_stays_rejected_and_other_users_are_unaffected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(login_guards, "MAX_USED_NONCES", 3)
    ticks = itertools.count()
    nonces = Nonces(lambda: next(ticks) / 1000)
    oldest = nonces.issue()
    issued = [nonces.issue() for _ in range(10)]
    assert all(nonces.consume("ann", nonce) for nonce in issued)
    assert len(nonces._used["ann"]) == 3
    assert not any(nonces.consume("ann", nonce) for nonce in issued)
    assert nonces.consume("root", oldest)


def test_nonces_may_be_used_out_of_order() -> None:
    ticks = itertools.count()
    nonces = Nonces(lambda: next(ticks) / 1000)
    issued = [nonces.issue() for _ in range(10)]
    assert all(nonces.consume("ann", nonce) for nonce in reversed(issued))


def test_used_nonces_are_kept_until_they_expire() -> None:
    now = 0.0
    nonces = Nonces(lambda: now)
    nonce = nonces.issue()
    assert nonces.consume("ann", nonce)
    now = CHALLENGE_SECONDS
    assert nonces.consume("root", nonces.issue())
    assert nonces.is_valid(nonce)
    assert not nonces.consume("ann", nonce)
    now += 1
    assert nonces.consume("root", nonces.issue())
    assert not nonces.is_valid(nonce)
    assert list(nonces._used) == ["root"]


def test_rejects_nonce_of_another_process() -> None:
    assert not Nonces(lambda: 0.0).is_valid(Nonces(lambda: 0.0).issue())


def test_failure_records_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_guards, "UNKNOWN_NAME_SLOTS", 4)
    monkeypatch.setattr(login_guards, "MAX_FAILURE_RECORDS", 5)
    throttle = LoginThrottle(lambda: 0.0, {"ann", "root"}.__contains__)
    for number in range(500):
        throttle.failed((f"junk{number}", "here"))
        throttle.failed(("ann", f"address{number}"))
    assert (len(throttle._unknown), len(throttle._users)) == (4, 5)
    assert throttle.wait_seconds(("root", "here")) == 0
