"""Tests of how calls find the leader during elections and failures."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster import leader_proxy
from raftsql.cluster.leader_proxy import MOVED, RetryLater, call_leader, wait_until_no_quorum
from raftsql.raft.membership import Member, Membership
from tests.support.fake_nodes import DIALER, serving_nodes
from tests.support.ports import free_port

SECONDS = 30.0


def follower(**leaders: str) -> Any:
    """Return a fake follower with the given members.

    The follower considers the first member the leader.
    """
    members = {int(name[1:]): SimpleNamespace(address=address) for name, address in leaders.items()}
    return SimpleNamespace(
        replica=SimpleNamespace(
            leads=False, is_confirmed_leader=False, known_leader=next(iter(members), 0)
        ),
        node=SimpleNamespace(membership=SimpleNamespace(members=members)),
    )


def rpc_error(code: grpc.StatusCode) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "the details")


class RemoteCall:
    """A fake remote call that produces the given outcomes in order."""

    def __init__(self, *outcomes: Callable[[], str]) -> None:
        self._outcomes = list(outcomes)

    async def __call__(self, channel: grpc.aio.Channel, seconds: float) -> str:
        assert 0 < seconds <= SECONDS
        return self._outcomes.pop(0)()


async def run_locally() -> str:
    return "done here"


@pytest.fixture
async def address() -> AsyncIterator[str]:
    """The address of a listening node."""
    address = f"127.0.0.1:{free_port()}"
    async with serving_nodes(address, lambda server: None):
        yield address


async def test_follower_calls_leader(address: str) -> None:
    node, leader = follower(n2=address), RemoteCall(lambda: "done there")
    assert await call_leader(node, DIALER, run_locally, leader, SECONDS) == "done there"


async def test_leader_runs_call_locally() -> None:
    node = follower()
    node.replica.leads = node.replica.is_confirmed_leader = True
    assert await call_leader(node, DIALER, run_locally, RemoteCall(), SECONDS) == "done here"


async def test_waits_for_new_leader_to_be_confirmed() -> None:
    node = follower(n1="nowhere:1")

    class NewLeader:
        """A fake replica that has just been elected.

        `is_confirmed_leader` becomes true on the third access.
        """

        leads, known_leader, checks = True, 1, 0

        @property
        def is_confirmed_leader(self) -> bool:
            self.checks += 1
            return self.checks >= 3

    node.replica = NewLeader()
    assert await call_leader(node, DIALER, run_locally, RemoteCall(), SECONDS) == "done here"
    assert node.replica.checks == 3


async def test_retries_if_leader_has_changed(address: str) -> None:
    node = follower(n2=address)

    def moved() -> str:
        node.replica.leads = node.replica.is_confirmed_leader = True
        raise rpc_error(MOVED)

    assert await call_leader(node, DIALER, run_locally, RemoteCall(moved), SECONDS) == "done here"


async def test_switches_from_dead_leader_to_new_leader(address: str) -> None:
    node = follower(n2=f"127.0.0.1:{free_port()}", n3=address)
    checks = 0

    class ChangingLeader:
        """A fake replica that first reports the failed leader, and later reports a new leader."""

        leads = is_confirmed_leader = False

        @property
        def known_leader(self) -> int:
            nonlocal checks
            checks += 1
            return 2 if checks < 2 else 3

    node.replica = ChangingLeader()
    assert await call_leader(
        node, DIALER, run_locally, RemoteCall(lambda: "by the next"), SECONDS
    ) == ("by the next")


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED])
async def test_does_not_retry_call_with_unknown_outcome(
    address: str, code: grpc.StatusCode
) -> None:
    def is_lost() -> str:
        raise rpc_error(code)

    node = follower(n2=address)
    with pytest.raises(CallRejected, match="may have been applied"):
        await call_leader(node, DIALER, run_locally, RemoteCall(is_lost), SECONDS)


async def test_retries_repeatable_call_with_unknown_outcome(address: str) -> None:
    node = follower(n2=address)

    def is_lost() -> str:
        node.replica.leads = node.replica.is_confirmed_leader = True
        raise rpc_error(grpc.StatusCode.UNAVAILABLE)

    leader = RemoteCall(is_lost)
    assert (
        await call_leader(node, DIALER, run_locally, leader, SECONDS, repeatable=True)
        == "done here"
    )


async def test_retries_remotely_after_losing_leadership(address: str) -> None:
    node = follower(n2=address)
    node.replica.leads = node.replica.is_confirmed_leader = True

    async def loses() -> str:
        node.replica.leads = node.replica.is_confirmed_leader = False
        raise RetryLater

    leader = RemoteCall(lambda: "by the next")
    assert await call_leader(node, DIALER, loses, leader, SECONDS) == "by the next"


async def test_passes_on_rejection_from_leader(address: str) -> None:
    def rejects() -> str:
        raise rpc_error(grpc.StatusCode.FAILED_PRECONDITION)

    node = follower(n2=address)
    with pytest.raises(CallRejected, match=r"^the details$") as raised:
        await call_leader(node, DIALER, run_locally, RemoteCall(rejects), SECONDS)
    assert raised.value.status is grpc.StatusCode.FAILED_PRECONDITION


async def test_times_out_without_leader() -> None:
    with pytest.raises(CallRejected, match="no leader is known"):
        await call_leader(follower(), DIALER, run_locally, RemoteCall(), 0.01)


async def test_leader_search_is_shorter_than_call_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_proxy, "MAX_LEADER_SEARCH_SECONDS", 0.01)
    with pytest.raises(CallRejected, match=r"after 0\.01 s"):
        await call_leader(follower(), DIALER, run_locally, RemoteCall(), 600)


async def test_wait_until_no_quorum_returns_when_other_voters_stop() -> None:
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("", 0)) as two:
        addresses = [
            "127.0.0.1:1",
            *(f"127.0.0.1:{server.getsockname()[1]}" for server in (one, two)),
        ]
        members = {
            number: Member(address, f"{number}") for number, address in enumerate(addresses, 1)
        }
        replica_loop: Any = SimpleNamespace(
            node=SimpleNamespace(id=1, membership=Membership(members))
        )
        waiting = asyncio.create_task(wait_until_no_quorum(replica_loop, DIALER))
        done, _ = await asyncio.wait([waiting], timeout=0.2)
        assert not done, "two of three voters can elect a leader"
        two.close()
        async with asyncio.timeout(20):
            await waiting
