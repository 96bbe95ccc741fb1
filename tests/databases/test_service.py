"""Tests of the Catalog service, without a cluster."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftsql.auth.authenticator import AuthError
from raftsql.databases.service import CatalogService
from raftsql.net.calls import CALL
from raftsql_proto.databases_pb2 import CreateDatabaseRequest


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
