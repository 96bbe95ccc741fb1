"""When a database's leader transfers leadership to the preferred member."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftsql.databases.control import HostState
from raftsql.databases.group import Reconciler
from raftsql.databases.plan import Plan
from raftsql.raft.membership import Member, Membership
from raftsql.replica.database import TransferFailed
from raftsql.sql.access import NO_USERS


@pytest.fixture
def database() -> Mock:
    """An idle database that node 1 leads. Node 2 has stored the whole log."""
    database = Mock(log=Mock(committed_index=5), state=Mock(access=NO_USERS))
    database.group.leader, database.files.is_restoring = 1, False
    database.group.membership = Membership({n: Member("", f"{n}-a") for n in (1, 2)})
    database.group.impaired_peers.return_value = set()
    database.group.transfer_leadership = AsyncMock(side_effect=TransferFailed("too late"))
    members = [Mock(node_id=n, match_index=5, stuck=False, last_contact_ms=0) for n in (1, 2)]
    database.status.return_value = Mock(members=members, pending_writes=0, write_lock_holder=None)
    database.now_ms.return_value = 0
    return database


def preferring_node_2(database: Mock) -> Reconciler:
    state = HostState("", Plan({1: True, 2: True}, {}), {}, preferred_host=2, requires_login=False)
    return Reconciler(database, Mock(state=state, read_plan=AsyncMock(return_value=None)), 300)


def test_transfer_waits_until_member_has_applied_the_log(database: Mock) -> None:
    reconciler = preferring_node_2(database)
    for lagging, transfers in (({2}, 0), (set(), 1)):
        database.group.impaired_peers.return_value = lagging
        asyncio.run(reconciler.step())
        assert database.group.transfer_leadership.call_count == transfers


def test_failed_transfer_is_repeated_only_after_a_pause(database: Mock) -> None:
    reconciler = preferring_node_2(database)
    for now_ms, transfers in ((0, 1), (500, 1), (60_000, 2)):
        database.now_ms.return_value = now_ms
        asyncio.run(reconciler.step())
        assert database.group.transfer_leadership.call_count == transfers


def test_transfer_waits_for_a_restore(database: Mock) -> None:
    reconciler = preferring_node_2(database)
    for is_restoring, transfers in ((True, 0), (False, 1)):
        database.files.is_restoring = is_restoring
        asyncio.run(reconciler.step())
        assert database.group.transfer_leadership.call_count == transfers
