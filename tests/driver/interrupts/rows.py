"""Writes and inspects the rows of the table `t`."""

from typing import Final

from tests.driver.fake import FakeServer

INSERT: Final = "INSERT INTO t VALUES(?)"


def take_rows(server: FakeServer) -> list[str]:
    """Delete and return the committed values. This fails if a transaction keeps the write lock."""
    return sorted(value for (value,) in server.query("DELETE FROM t RETURNING a"))
