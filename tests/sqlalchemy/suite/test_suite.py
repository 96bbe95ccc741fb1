"""SQLAlchemy's own tests for dialects."""

from typing import Any

from sqlalchemy.testing import suite
from sqlalchemy.testing.suite import *  # noqa: F403


class ServerSideCursorsTest(suite.ServerSideCursorsTest):
    """Server-side cursor tests, with a check for this driver, which the suite does not know."""

    def _is_server_side(self, cursor: Any) -> bool:
        return bool(getattr(cursor, "server_side", False))
