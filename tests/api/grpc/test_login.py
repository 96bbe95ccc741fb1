"""When a gRPC connection leaves the budget for unauthenticated connections."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import patch

import grpc
import pytest
from grpc_health.v1 import health

from raftsql.limits.budget import Guest
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.server import running

PASSWORD = "only-for-tests"


@pytest.mark.slow
async def test_only_successful_login_authenticates_its_connection(tmp_path: Path) -> None:
    """On a slow link, the time to authenticate ends before the next call arrives."""
    async with running(tmp_path) as server, AsyncExitStack() as cleanup:
        await server.listen(health.aio.HealthServicer())
        cleanup.push_async_callback(server.stop_listening, 0)
        await server.users.create_first_admin(PASSWORD)
        address = server.settings.listen

        def log_in(password: str) -> None:
            AdminClient(parse(f"raftsql://root:{password}@{address}")).log_in(address)

        original = Guest.mark_authenticated
        with patch.object(Guest, "mark_authenticated", autospec=True, side_effect=original) as mark:
            with pytest.raises(grpc.RpcError):
                await asyncio.to_thread(log_in, "wrong")
            mark.assert_not_called()
            await asyncio.to_thread(log_in, PASSWORD)
            mark.assert_called_once()
