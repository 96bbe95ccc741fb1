"""Tests of how calls find the leader during elections and failures."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import grpc
import grpc.aio
import pytest

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster import leader_proxy
from raftsql.cluster.leader_proxy import (
    MOVED,
    LeaderService,
    RetryLater,
    call_leader,
    wait_until_no_quorum,
)
from raftsql.net.calls import CALL
from raftsql.raft.membership import Member, Membership
from raftsql.replica.database import RequestError
from raftsql_common.stored_types import ErrorCode
from tests.support.fake_nodes import DIALER, serving_nodes
from tests.support.ports import free_port
from tests.support.virtual_time import on_virtual_clock

SECONDS = 30.0


def follower(leader_address: str = "") -> Any:
    """Return the `RaftGroup` of a fake follower."""
    return SimpleNamespace(leads=False, is_confirmed_leader=False, leader_address=leader_address)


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
    node, leader = follower(address), RemoteCall(lambda: "done there")
    assert await call_leader(node, DIALER, run_locally, leader, SECONDS) == "done there"


async def test_leader_runs_call_locally() -> None:
    node = follower()
    node.leads = node.is_confirmed_leader = True
    assert await call_leader(node, DIALER, run_locally, RemoteCall(), SECONDS) == "done here"


async def test_waits_for_new_leader_to_be_confirmed() -> None:
    class NewLeader:
        """The `RaftGroup` of a node that has just been elected.

        `is_confirmed_leader` becomes true on the third access.
        """

        leads, checks = True, 0

        @property
        def is_confirmed_leader(self) -> bool:
            self.checks += 1
            return self.checks >= 3

    node: Any = NewLeader()
    assert await call_leader(node, DIALER, run_locally, RemoteCall(), SECONDS) == "done here"
    assert node.checks == 3


async def test_retries_if_leader_has_changed(address: str) -> None:
    node = follower(address)

    def moved() -> str:
        node.leads = node.is_confirmed_leader = True
        raise rpc_error(MOVED)

    assert await call_leader(node, DIALER, run_locally, RemoteCall(moved), SECONDS) == "done here"


async def test_switches_from_dead_leader_to_new_leader(address: str) -> None:
    dead_address = f"127.0.0.1:{free_port()}"
    checks = 0

    class ChangingLeader:
        """The `RaftGroup` of a node that reports the failed leader, and later a new one."""

        leads = is_confirmed_leader = False

        @property
        def leader_address(self) -> str:
            nonlocal checks
            checks += 1
            return dead_address if checks < 2 else address

    node: Any = ChangingLeader()
    assert await call_leader(
        node, DIALER, run_locally, RemoteCall(lambda: "by the next"), SECONDS
    ) == ("by the next")


@pytest.mark.parametrize("code", [grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED])
async def test_does_not_retry_call_with_unknown_outcome(
    address: str, code: grpc.StatusCode
) -> None:
    def is_lost() -> str:
        raise rpc_error(code)

    node = follower(address)
    with pytest.raises(CallRejected, match="may have been applied"):
        await call_leader(node, DIALER, run_locally, RemoteCall(is_lost), SECONDS)


async def test_retries_repeatable_call_with_unknown_outcome(address: str) -> None:
    node = follower(address)

    def is_lost() -> str:
        node.leads = node.is_confirmed_leader = True
        raise rpc_error(grpc.StatusCode.UNAVAILABLE)

    leader = RemoteCall(is_lost)
    assert (
        await call_leader(node, DIALER, run_locally, leader, SECONDS, repeatable=True)
        == "done here"
    )


@pytest.mark.parametrize("error", [RetryLater(), RequestError(ErrorCode.NOT_LEADER, "deposed")])
async def test_retries_remotely_after_losing_leadership(address: str, error: Exception) -> None:
    node = follower(address)
    node.leads = node.is_confirmed_leader = True

    async def loses() -> str:
        node.leads = node.is_confirmed_leader = False
        raise error

    leader = RemoteCall(lambda: "by the next")
    assert await call_leader(node, DIALER, loses, leader, SECONDS) == "by the next"


async def test_searches_for_next_leader_after_long_local_attempt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leader_proxy, "MAX_LEADER_SEARCH_SECONDS", SECONDS / 3)
    node, loop = follower(), asyncio.get_running_loop()
    node.leads = node.is_confirmed_leader = True
    real_time, attempts = loop.time, list[None]()
    monkeypatch.setattr(loop, "time", lambda: real_time() + len(attempts) * SECONDS / 2)

    async def fails_late_once() -> str:
        if attempts:
            return "the second time"
        attempts.append(None)
        raise RetryLater

    result = await call_leader(node, DIALER, fails_late_once, RemoteCall(), SECONDS)
    assert result == "the second time"


async def test_does_not_repeat_local_change_whose_outcome_is_unknown(address: str) -> None:
    node = follower(address)
    node.leads = node.is_confirmed_leader = True

    async def loses() -> str:
        node.leads = node.is_confirmed_leader = False
        raise RequestError(ErrorCode.OUTCOME_UNKNOWN, "in flight")

    with pytest.raises(CallRejected, match="in flight"):
        await call_leader(node, DIALER, loses, RemoteCall(lambda: "applied twice"), SECONDS)


async def test_deposed_leader_does_not_forward_call_again(address: str) -> None:
    node = follower(address)
    node.leads = node.is_confirmed_leader = True

    async def loses() -> str:
        node.leads = node.is_confirmed_leader = False
        raise RetryLater

    service: Any = LeaderService()
    service._database = Mock(group=node, log=AsyncMock())
    service._dialer, service._stub = DIALER, lambda _: AsyncMock()
    CALL.set(Mock(is_forwarded=True))
    with pytest.raises(CallRejected) as caught:
        await service.lead(Mock(time_remaining=lambda: None), "Change", None, loses, SECONDS)
    assert caught.value.status is MOVED


async def test_passes_on_rejection_from_leader(address: str) -> None:
    def rejects() -> str:
        raise rpc_error(grpc.StatusCode.FAILED_PRECONDITION)

    node = follower(address)
    with pytest.raises(CallRejected, match=r"^the details$") as raised:
        await call_leader(node, DIALER, run_locally, RemoteCall(rejects), SECONDS)
    assert raised.value.status is grpc.StatusCode.FAILED_PRECONDITION


class SlowChannel:
    """A channel that needs three round trips of two seconds to connect."""

    def __init__(self) -> None:
        self._connected = asyncio.Event()
        asyncio.get_running_loop().call_later(6, self._connected.set)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        states = grpc.ChannelConnectivity
        return states.READY if self._connected.is_set() else states.CONNECTING

    async def wait_for_state_change(self, _: grpc.ChannelConnectivity) -> None:
        await self._connected.wait()


@pytest.mark.parametrize(("leads_seconds", "result"), [(60, "done there"), (2, "done here")])
@on_virtual_clock
async def test_keeps_connecting_to_slow_leader_while_it_leads(
    leads_seconds: int, result: str
) -> None:
    node = follower("slow:1")
    dialer = Mock(channel=lambda _: nullcontext(SlowChannel()))

    def take_over() -> None:
        node.leader_address = "here:1"
        node.leads = node.is_confirmed_leader = True

    asyncio.get_running_loop().call_later(leads_seconds, take_over)
    leader = RemoteCall(lambda: "done there")
    assert await call_leader(node, dialer, run_locally, leader, SECONDS) == result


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
        group: Any = SimpleNamespace(node_id=1, membership=Membership(members))
        waiting = asyncio.create_task(wait_until_no_quorum(group, DIALER))
        done, _ = await asyncio.wait([waiting], timeout=0.2)
        assert not done, "two of three voters can elect a leader"
        two.close()
        async with asyncio.timeout(20):
            await waiting
