"""When a database's leader transfers leadership to the preferred member."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftsql.databases.control import HostState
from raftsql.databases.group import Reconciler
from raftsql.databases.plan import Plan
from raftsql.raft.membership import Member, Membership
from raftsql.sql.access import NO_USERS


@pytest.fixture
def database() -> Mock:
    """An idle database that node 1 leads. Node 2 has stored the whole log."""
    database = Mock(log=Mock(committed_index=5), state=Mock(access=NO_USERS))
    database.group.leader, database.files.is_restoring = 1, False
    database.snapshots.is_sending = False
    database.group.membership = Membership({n: Member("", f"{n}-a") for n in (1, 2)})
    members = [Mock(node_id=n, match_index=5, stuck=False, last_contact_ms=0) for n in (1, 2)]
    database.status.return_value = Mock(members=members)
    database.now_ms.return_value = 0
    return database


def preferring_node_2(database: Mock) -> Reconciler:
    state = HostState("", Plan({1: True, 2: True}, {}), {}, preferred_host=2, requires_login=False)
    return Reconciler(database, Mock(state=state, read_plan=AsyncMock(return_value=None)), 300)


def test_offers_leadership_except_during_a_restore(database: Mock) -> None:
    asyncio.run(preferring_node_2(database).step())
    offer = database.group.offer_leadership.call_args
    assert offer.args == (2,)
    for database.files.is_restoring in (True, False):
        assert offer.kwargs["give_up"]() is database.files.is_restoring


def test_offers_leadership_except_while_sending_a_snapshot(database: Mock) -> None:
    asyncio.run(preferring_node_2(database).step())
    give_up = database.group.offer_leadership.call_args.kwargs["give_up"]
    for database.snapshots.is_sending in (True, False):
        assert give_up() is database.snapshots.is_sending
