"""In-process calls to the node's Admin service on behalf of a console user."""

from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from typing import Any, Final

from raftsql.api.common.errors import busy
from raftsql.auth.authenticator import Authenticator, Caller
from raftsql.net.calls import GrpcCall
from raftsql.net.listener import AcceptedConnection

MAX_CALLS: Final = 4
"""Maximum number of concurrent admin calls from the console on one node."""


class LocalContext:
    """A stand-in for gRPC's servicer context, for calling the Admin service in-process."""

    def time_remaining(self) -> float | None:
        """Return None, because an in-process call has no deadline."""
        return None


class AdminCalls:
    """Calls the Admin service in-process, with the same authorization as for remote clients.

    A call that is not permitted raises CallRejected.
    """

    def __init__(self, service: Any, authenticator: Authenticator) -> None:
        self._service = service
        self._authenticator = authenticator
        self.running = 0

    @contextmanager
    def counted(self) -> Iterator[None]:
        if self.running >= MAX_CALLS:
            raise busy("too many admin actions are in progress; try again later")
        self.running += 1
        try:
            yield
        finally:
            self.running -= 1

    async def call(self, name: str, message: Any, caller: Caller | None, peer: str) -> Any:
        with self.counted(), self._call(name, caller, peer) as call:
            call.received(message)
            return await getattr(self._service, name)(message, LocalContext())

    async def stream(
        self, name: str, message: Any, caller: Caller | None, peer: str
    ) -> AsyncGenerator[Any]:
        with self._call(name, caller, peer) as call:
            call.received(message)
            async for response in getattr(self._service, name)(message, LocalContext()):
                call.authorize()
                yield response

    def _call(self, name: str, caller: Caller | None, peer: str) -> GrpcCall:
        return GrpcCall(
            self._authenticator, f"/raftsql.v1.Admin/{name}", AcceptedConnection(peer), caller
        )
