"""The driver keeps working, and keeps its timeouts, while an application's test freezes time."""

from collections.abc import Iterator
from contextlib import closing

import pytest

import raftsql
from tests.support.nodes import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ENDLESS = "WITH n(i) AS (SELECT same(1) UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster.bootstrap().url


@pytest.mark.parametrize("library", ["freezegun", "time_machine"])
def test_statements_and_timeouts_use_real_clock(url: str, library: str) -> None:
    module = pytest.importorskip(library)
    frozen = (
        module.freeze_time("2020-01-01") if library == "freezegun" else module.travel(0, tick=False)
    )
    with closing(raftsql.connect(url, autocommit=True)) as earlier:
        with frozen, closing(raftsql.connect(url, application_name=library)) as later:
            for connection in (earlier, later):
                connection.execute("CREATE TABLE IF NOT EXISTS t(a)")
                assert connection.execute("SELECT 1").fetchall() == [(1,)]
                connection.create_function("same", 1, int)
                for sql in (ENDLESS, ENDLESS.replace("same", "abs")):
                    with pytest.raises(raftsql.TimedOut):
                        connection.execute(sql, timeout=0.2)
        assert earlier.execute("SELECT 1").fetchall() == [(1,)]
