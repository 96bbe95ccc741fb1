"""The entry point of a fork server whose read workers leak memory and file descriptors."""

import os
from typing import Final
from unittest.mock import patch

from raftsql.engine.queries.read_worker import QueryWorker, Request, WorkerResponse
from raftsql.replica.reads import fork_server
from tests.faults.soak.leaks import LEAK_BYTES

REQUESTS_PER_LEAKED_FILE: Final = 100


def main() -> None:
    handle = QueryWorker.handle
    leaked: list[bytes] = []

    def leaky_handle(self: QueryWorker, request: Request) -> WorkerResponse | None:
        leaked.append(os.urandom(LEAK_BYTES))
        if len(leaked) % REQUESTS_PER_LEAKED_FILE == 0:
            os.open(os.devnull, os.O_RDONLY)
        return handle(self, request)

    patch.object(QueryWorker, "handle", leaky_handle).start()
    fork_server.main()


if __name__ == "__main__":
    main()
