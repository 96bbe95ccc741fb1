"""A secured node that the tests of one module share."""

from collections.abc import Iterator

import pytest

from tests.support.secure_cluster import Secured


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A node with certificates and users."""
    cluster = Secured(tmp_path_factory.mktemp("secured"))
    try:
        yield cluster.start().with_users()
    finally:
        cluster.stop()
