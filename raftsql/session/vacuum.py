"""Responds to a client's VACUUM. `replica/vacuum_round.py` describes the protocol."""

from typing import Final

from raftsql.engine.files.vacuum import index_in
from raftsql.replica.database import Database, RequestError
from raftsql.session.open_requests import Responder
from raftsql.sql.commands import encode
from raftsql.util.jobs import spawn
from raftsql_common import frames
from raftsql_common.stored_types import ErrorCode

POLL_SECONDS: Final = 0.5
"""Time after which the client is told how far its VACUUM is."""


class VacuumResponder(Responder, kw_only=True):
    """Receives the result of a VACUUM's log entry, and responds with the nodes' progress."""

    database: Database
    timeout_ms: int

    def result(self, result: bytes, index: int) -> None:
        if vacuum_index := index_in(result):
            spawn(self._poll(vacuum_index))
        else:
            Responder.result(self, result, index)

    async def _poll(self, index: int) -> None:
        seconds = min(POLL_SECONDS, self.timeout_ms / 2000) if self.timeout_ms else POLL_SECONDS
        try:
            Responder.result(self, encode(await self.database.vacuums.poll(index, seconds)), index)
        except RequestError as error:
            if error.error_code is not ErrorCode.IN_PROGRESS:
                self.rejected(error.error_code, str(error))
                return
            self.requests.untrack(self.request)  # The statistics don't count a poll as an error.
            response = frames.ErrorResponse(self.request, error.error_code, str(error))
            self.requests.responses.put(response)
