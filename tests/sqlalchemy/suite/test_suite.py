"""SQLAlchemy's own tests for dialects."""

from typing import Any

from sqlalchemy.testing import suite
from sqlalchemy.testing.suite import *  # noqa: F403


class ServerSideCursorsTest(suite.ServerSideCursorsTest):
    """SQLAlchemy's server-side cursor tests, extended to recognize this driver's server-side
    cursors.
    """

    def _is_server_side(self, cursor: Any) -> bool:
        return bool(getattr(cursor, "server_side", False))
