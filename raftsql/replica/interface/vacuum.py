"""`Database.vacuums`: makes the calls and the pauses that a `VacuumRound` asks for."""

import asyncio
from collections.abc import Awaitable, Callable

from raftsql.raft.messages import NodeId
from raftsql.replica.replica import Replica
from raftsql.replica.requests import RequestError
from raftsql.replica.session_expiry import WriteSessionExpiry
from raftsql.replica.transport import Transport
from raftsql.replica.vacuum import VacuumStatus
from raftsql.replica.vacuum_round import Finish, StartPeer, VacuumRound
from raftsql.util.jobs import spawn
from raftsql_common.stored_types import Done, ErrorCode, Failed


class Vacuums:
    """Runs the leader's rounds, and responds to the leader on the other members."""

    def __init__(
        self,
        replica: Replica,
        transport: Transport,
        session_expiry: WriteSessionExpiry,
        wake: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._transport = transport
        self._wake = wake
        self._session_expiry = session_expiry
        self._rounds: dict[int, VacuumRound] = {}
        self._tasks: dict[int, asyncio.Task[Finish]] = {}

    def respond(self, index: int, term: int, *, start: bool) -> VacuumStatus:
        """Tell the leader of `term` how far this node is, and start this node's run if asked."""
        self._wake()
        return self._replica.vacuum.respond(index, term, start=start)

    async def poll(self, index: int, seconds: float) -> Done | Failed:
        """Continue the VACUUM at `index` for up to `seconds`, and return its result.

        Raises RequestError with IN_PROGRESS or NOT_LEADER if the client has to poll again.
        """
        self._session_expiry.postpone()  # The client's retries need its session.
        if (round_ := self._rounds.get(index)) is None:
            round_ = VacuumRound(self._replica, index, self._rounds)
            self._tasks[index] = spawn(self._run(round_))
        round_.polled_ms = self._replica.io.now_ms()
        task = self._tasks[index]
        await asyncio.wait([task], timeout=seconds)
        if not task.done():
            raise RequestError(ErrorCode.IN_PROGRESS, f"VACUUM: {round_.progress}")
        if isinstance(result := task.result().result, RequestError):
            raise result
        return result

    async def _run(self, round_: VacuumRound) -> Finish:
        def ask(peer: NodeId, *, start: bool) -> Awaitable[VacuumStatus | None]:
            return self._transport.files.vacuum(peer, round_.index, round_.term, start=start)

        try:
            while True:
                peers = round_.peers()
                responses = await asyncio.gather(*(ask(peer, start=False) for peer in peers))
                now_ms = self._replica.io.now_ms()
                step = round_.next(dict(zip(peers, responses, strict=True)), now_ms)
                self._wake()
                if isinstance(step, Finish):
                    return step
                if isinstance(step, StartPeer):
                    await ask(step.node, start=True)
                await asyncio.sleep(step.ms / 1000)
        finally:
            round_.close()
            del self._tasks[round_.index]
