"""A table for the tests of signals, cancellations and finalizers."""

import pytest

from tests.driver.fake import FakeServer


@pytest.fixture(autouse=True)
def table(server: FakeServer) -> None:
    server.query("CREATE TABLE t(a)")
