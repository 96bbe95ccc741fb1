"""Calls a node's gRPC service methods directly, without a gRPC server."""

import asyncio
from dataclasses import dataclass
from typing import Any

from raftsql.auth.authenticator import Audit, Authenticator, Caller
from raftsql.net.calls import GrpcCall
from raftsql.net.listener import AcceptedConnection
from raftsql.sql.access import NO_USERS


def without_users() -> Authenticator:
    """Return an authenticator for a cluster without users.

    Such an authenticator accepts every client.
    """
    authenticator = Authenticator(Audit())
    authenticator.attach(lambda: NO_USERS)
    return authenticator


@dataclass
class Context:
    """The part of a call's gRPC context that the services use."""

    seconds: float | None = None

    def time_remaining(self) -> float | None:
        return self.seconds


async def call_method(
    authenticator: Authenticator,
    method: Any,
    request: Any,
    *,
    user: str = "",
    seconds: float | None = None,
) -> Any:
    """Authorize and run a unary service method for a client on the node's machine.

    The client is logged in as `user`, or is anonymous. `seconds` is the deadline of the call.
    """
    caller = None
    if user:
        account = authenticator.access().users[user]
        caller = Caller(account.name, account.number, account.since)
    service = type(method.__self__).__name__.removesuffix("Service")
    name = f"/raftsql.v1.{service}/{method.__name__}"
    connection = AcceptedConnection("ipv4:127.0.0.1:1", is_local=True)

    async def serve() -> Any:
        with GrpcCall(authenticator, name, connection, caller) as call:
            call.received(request)
            return await method(request, Context(seconds))

    return await asyncio.create_task(serve())  # Like a real call, it has its own `CALL`.
