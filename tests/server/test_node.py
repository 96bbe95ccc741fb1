"""An in-process `NodeServer`: join requests, peer addresses and reconfiguration."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster import peers
from raftsql.cluster.peers import membership_changes
from raftsql.net.dialer import Dialer, SecretRejected
from raftsql.raft.membership import Member, Membership, RemoveMember
from raftsql.replica.database import RaftGroup, RequestError
from raftsql.server.logs import LogContext
from raftsql_common.stored_types import ErrorCode
from raftsql_proto import admin_pb2
from raftsql_proto import peers_pb2 as wire
from tests.support.archive import archive_flags, write_key_file
from tests.support.grpc_calls import call_method
from tests.support.server import (
    create_server,
    join_request,
    loop_of,
    parse_settings,
    running,
    wait_until_leader,
)
from tests.support.waiting import until


@pytest.mark.parametrize("flags", [[], ["--learner"]])
async def test_introduction_says_whether_node_is_learner(tmp_path: Path, flags: list[str]) -> None:
    server = create_server(tmp_path, "--join", "127.0.0.1:1", *flags)
    assert server.peers.introduce().learner == bool(flags)
    await server.close()


async def test_moved_node_never_sends_clients_to_its_old_address(tmp_path: Path) -> None:
    """The node may be a recovered copy, whose original still runs at that address."""
    async with running(tmp_path, "--advertise", "127.0.0.1:2") as server:
        await wait_until_leader(server)
    with patch.object(peers.Peers, "_report_address", AsyncMock()):
        async with running(tmp_path, "--advertise", "127.0.0.1:1") as server:
            await wait_until_leader(server)
            welcome = server.clients.welcome(None)
            assert (welcome.leader, welcome.members) == ("127.0.0.1:1", {1: "127.0.0.1:1"})
            assert (await server.peers.join(join_request())).retry


async def test_introduces_itself_but_rejects_joins_before_start(tmp_path: Path) -> None:
    server = create_server(tmp_path, "--node-id", "3")
    introduction = server.peers.introduce()
    assert (introduction.cluster, introduction.node, introduction.leader) == (0, 3, "")
    assert not (await server.peers.join(join_request())).accepted
    assert server.peers.membership().members == {}
    assert server.log_context() == LogContext(3, 0)
    await server.transfer_leadership()
    await server.close()


async def test_join_assigns_id_and_is_idempotent(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        response = await server.peers.join(join_request())
        assert (response.accepted, response.node) == (True, 2)
        assert response.cluster == server.bootstrap.me.cluster
        again = await server.peers.join(join_request())
        assert (again.accepted, again.node) == (True, 2)
        assert server.peers.membership().members[2].address == "127.0.0.1:9"
        assert not server.peers.membership().members[2].voter


async def test_join_is_not_accepted_before_membership_commits(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        first, again = await asyncio.gather(
            server.peers.join(join_request()), server.peers.join(join_request())
        )
        assert (first.accepted, first.node) == (True, 2)
        assert not again.accepted
        assert again.retry
        assert "not committed" in again.reason
        assert (await server.peers.join(join_request())).node == 2


async def test_join_updates_address_of_moved_member(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        assert (await server.peers.join(join_request(address="127.0.0.1:10"))).accepted
        assert server.peers.membership().members[2].address == "127.0.0.1:10"


async def test_rejects_new_node_at_address_of_lost_member(
    tmp_path: Path,
) -> None:
    """Keeping both the lost member and the new node would enlarge the quorum, although the lost
    member can never respond.
    """
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        response = await server.peers.join(join_request(identity="newer"))
        assert (response.accepted, response.retry) == (False, False)
        assert "`raftsql remove 2`" in response.reason
        assert list(server.peers.membership().members) == [1, 2]


async def test_updates_priority_when_member_restarts(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        assert (await server.peers.join(join_request(priority=3))).accepted
        assert server.peers.membership().members[2].priority == 3
        address = server.settings.listen
    async with running(tmp_path, "--advertise", address, "--priority", "5") as server:
        await until(lambda: server.peers.membership().members[1].priority == 5)


async def test_link_follows_peer_back_to_its_original_address(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        for address in ("127.0.0.1:10", "127.0.0.1:9"):
            server.peers.peer_connected(wire.PeerHello(node=2, address=address, identity="new"))
            assert server.peers.links._links[2].member.address == address


async def test_keeps_comparing_clocks_after_secret_mismatch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: asyncio.Queue[str] = asyncio.Queue()

    async def reject(_: Dialer, address: str, *__: object) -> None:
        calls.put_nowait(address)
        raise SecretRejected("the secrets differ")

    monkeypatch.setattr(peers, "CLOCKS_SECONDS", 0.001)
    monkeypatch.setattr(Dialer, "call", reject)
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        vars(loop_of(server).node.membership)["voters"] = [1, 2]  # Node 2 is not running.
        async with asyncio.timeout(20):
            assert [await calls.get() for _ in range(2)] == ["127.0.0.1:9"] * 2


async def test_forgets_clock_of_learner(tmp_path: Path) -> None:
    """Only the voters' clocks are read again, so a learner's offset would never change."""
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        slow_ms = server.database.group.clock_ms() - 86_400_000
        server.peers.releases[2] = server.peers.releases[1]
        server.database.peers.clock_read(2, slow_ms)
        assert "clock" in server.status().problems[0]
        await server.peers._compare_clocks()
        assert server.database.group.clock_ms() > slow_ms + 86_000_000
        assert server.status().problems == []


async def test_keeps_link_to_removed_node_until_removal_commits(tmp_path: Path) -> None:
    """The leader needs the link to notify the node of its removal.

    A removed learner can't detect its removal in any other way.
    """
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        loop_of(server).node.change(RemoveMember(2))
        server.peers.membership_changed()
        assert 2 in server.peers.links._links
        loop_of(server).wake()
        await until(lambda: 2 not in server.peers.links._links)


async def test_demotion_cancels_automatic_promotion(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request(learner=False))
        assert server.peers.membership().members[2].promote
        request = admin_pb2.SetMemberRoleRequest(node=2, learner=True)
        await call_method(server.authenticator, server.admin.SetMemberRole, request)
        assert not server.peers.membership().members[2].promote


async def test_blocked_membership_change_fails_before_caller_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the change failed only at the deadline, a forwarding node would report that the leader
    is unresponsive."""

    async def pending(*_: object) -> None:
        raise RequestError(ErrorCode.OVERLOADED, "another change is in progress")

    monkeypatch.setattr(RaftGroup, "change_membership", pending)
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        request = admin_pb2.RemoveMemberRequest(node=2)
        with pytest.raises(CallRejected, match="another change is in progress"):
            async with asyncio.timeout(5):
                await call_method(
                    server.authenticator, server.admin.RemoveMember, request, seconds=0.1
                )


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"max_cluster_version": 0}, "cluster version"),
        ({"cluster": 77}, "belongs to cluster 4d"),
        ({"node": 1}, "different data directory"),
    ],
)
async def test_rejects_incompatible_node_with_reason(
    tmp_path: Path, changes: dict[str, object], reason: str
) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        response = await server.peer_service.Join(join_request(**changes), None)  # type: ignore[arg-type]
        assert not response.accepted
        assert reason in response.reason
        assert list(server.peers.membership().members) == [1]


async def test_accepts_node_with_different_fingerprint(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        request = join_request(fingerprint="other")
        assert (await server.peer_service.Join(request, None)).accepted  # type: ignore[arg-type]


async def test_stopping_node_declines_leadership(tmp_path: Path) -> None:
    """A stopping node with a high priority must not regain leadership while it drains its
    clients."""
    async with running(tmp_path) as server:
        assert not loop_of(server).node.impairment
        await server.transfer_leadership()
        assert loop_of(server).node.impairment


async def test_reconfigure_updates_compaction_and_archiver(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        changes = parse_settings("--max-log-entries", "77", *archive_flags(tmp_path))
        server.reconfigure(changes)
        assert loop_of(server).log_compaction.limits.max_entries == 77
        archiver = server.archiver
        assert archiver is not None
        server.reconfigure(changes)
        assert server.archiver is archiver, "an upload in progress continues"
        write_key_file(tmp_path, b"n" * 32)
        server.reconfigure(changes)
        assert server.archiver not in (archiver, None), "the new key takes effect"
        server.reconfigure(parse_settings())
        assert server.archiver is None


async def test_restart_preserves_cluster_and_membership(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await server.peers.join(join_request())
        address = server.settings.listen
    async with running(tmp_path, "--advertise", address) as server:
        member = server.peers.membership().members[2]
        assert (member.address, member.identity) == ("127.0.0.1:9", "new")
        assert server.peers.introduce().cluster == server.bootstrap.me.cluster


def test_describes_added_changed_and_removed_members() -> None:
    before = Membership({1: Member("h:1", "a"), 2: Member("h:2", "b", voter=False)})
    after = Membership({2: Member("h:2", "b"), 3: Member("h:3", "c", voter=False, priority=2)})
    assert membership_changes(before, after) == [
        "node 3 joined as a learner at h:3, priority 2",
        "node 2 is now a voter at h:2",
        "node 1 was removed",
    ]


def test_describes_nothing_for_unchanged_membership() -> None:
    same = Membership({1: Member("h:1", "a")})
    assert membership_changes(same, Membership({1: Member("h:1", "a")})) == []
