"""The entry point of a fork server whose readers leak memory and file descriptors."""

from __future__ import annotations

import os
from typing import Any, Final

from raftsql.reader import __main__ as fork_server
from raftsql.reader.views import Views
from tests.faults.soak.leaks import LEAK_BYTES

QUERIES_PER_LEAKED_FILE: Final = 100


def main() -> None:
    submit = Views.submit
    leaked: list[bytes] = []

    def leaky_submit(self: Views, job: Any) -> None:
        leaked.append(os.urandom(LEAK_BYTES))
        if len(leaked) % QUERIES_PER_LEAKED_FILE == 0:
            os.open(os.devnull, os.O_RDONLY)
        submit(self, job)

    Views.submit = leaky_submit  # type: ignore[method-assign]
    fork_server.main()


if __name__ == "__main__":
    main()
