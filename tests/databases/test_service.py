"""Tests of the Catalog service, without a cluster."""

import asyncio
from contextlib import nullcontext
from math import inf
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftsql.auth.authenticator import AuthError, CallRejected
from raftsql.databases.catalog import Catalog, CatalogEntry
from raftsql.databases.service import CatalogService
from raftsql.net.calls import CALL
from raftsql.net.dialer import Unreachable
from raftsql_proto.admin_pb2 import StatusResponse
from raftsql_proto.databases_pb2 import CreateDatabaseRequest, DropDatabaseRequest
from tests.support.virtual_time import on_virtual_clock


async def test_authorizes_queued_creation_again() -> None:
    service: Any = CatalogService(Mock())
    service.lead = lambda _context, _method, _request, local, _seconds: local()
    service._create = AsyncMock(return_value="id")
    call = Mock()
    CALL.set(call)
    async with service._creation:
        queued = asyncio.create_task(service.CreateDatabase(CreateDatabaseRequest(name="a"), None))
        await asyncio.sleep(0)
        call.authorize.side_effect = AuthError("the user was removed")
    with pytest.raises(AuthError):
        await queued
    service._create.assert_not_called()


@pytest.mark.parametrize(
    ("applies_at", "voters", "pending"),
    [
        ({2: 1, 3: 2}, [1, 2, 3], None),
        ({2: 1, 3: inf}, [1, 2, 3], None),
        ({2: 1}, [1, 2, 3], None),
        ({2: inf, 3: inf}, [1, 2, 3], r"\[2, 3\]"),
        ({2: inf}, [1, 2, 3], r"\[2, 3\]"),  # Node 3 may restart, and join node 2.
        ({2: inf, 3: inf}, [], r"\[2, 3\]"),  # The leader's own process is not running.
        ({2: 1, 3: inf}, [3], r"\[3\]"),  # The database has not adopted the voters of main yet.
    ],
)
@on_virtual_clock
async def test_drop_succeeds_only_if_no_majority_can_run_database(
    monkeypatch: pytest.MonkeyPatch,
    applies_at: dict[int, float],
    voters: list[int],
    pending: str | None,
) -> None:
    """`applies_at` is the time at which a follower applies the drop. The others are down."""
    now, times = asyncio.get_running_loop().time, {1: 0.0, **applies_at}

    async def status(address: str, *_: object) -> StatusResponse:
        if (node := int(address)) not in times:
            raise Unreachable(address)
        if now() >= times[node]:
            return StatusResponse(node_id=node, applied_index=9)
        return StatusResponse(node_id=node, applied_index=8, databases=[{"id": "id"}])

    main, database = Mock(), Mock()
    main.tls.dialer.call = status
    database.log.applied.index = 9
    database.group.silent_peers.return_value = set()
    database.group.membership.voters = [1, 2, 3]
    database.group.membership.members = {node: Mock(address=str(node)) for node in (1, 2, 3)}
    service: Any = CatalogService(main)
    service.attach(database, Mock())
    service.lead = lambda _context, _method, _request, local, _seconds: local()
    catalog = Catalog({"id": CatalogEntry("orders", "id", 1, is_ready=True)})
    service._current_catalog = AsyncMock(return_value=catalog)
    service._child = lambda _: Mock(**{"report.summary.voters": voters})
    monkeypatch.setattr("raftsql.databases.service.change_catalog", AsyncMock())
    with pytest.raises(CallRejected, match=pending) if pending else nullcontext():
        await service.DropDatabase(DropDatabaseRequest(name="orders"), None)
    assert now() >= max(time for time in times.values() if time < inf)
