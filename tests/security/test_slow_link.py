"""Logins with TLS over a link on which the attempts to connect overlap."""

import asyncio
import time
from collections.abc import Callable, Iterator

import pytest

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient, Unauthenticated
from tests.support.proxies import Balancer
from tests.support.secure_cluster import Secured

pytestmark = pytest.mark.e2e


class SlowLink(Balancer):
    def _inspect(self, data: bytearray, position: int) -> None:
        time.sleep(0.2)


def use_blocking(url: str) -> None:
    raftsql.connect(url).close()


def use_asyncio(url: str) -> None:
    async def connect() -> None:
        await (await raftsql.connect_async(url)).close()

    asyncio.run(connect())


def use_command(url: str) -> None:
    AdminClient(parse(url)).first_node()


@pytest.fixture
def links(secured: Secured) -> Iterator[str]:
    """Two slow addresses of one node."""
    with SlowLink([secured.port]) as first, SlowLink([secured.port]) as second:
        yield f"{first.address},{second.address}"


@pytest.mark.parametrize("use", [use_blocking, use_asyncio, use_command])
def test_client_logs_in_once(secured: Secured, links: str, use: Callable[[str], None]) -> None:
    before = secured.audit().read_text().count('"login"')
    use(secured.url(1, "ann").replace("127.0.0.1:1", links) + "&connect_timeout=60")
    assert secured.audit().read_text().count('"login"') == before + 1


def test_command_that_asks_every_node_sends_a_wrong_password_once(secured: Secured) -> None:
    with Balancer([secured.port]) as other:
        url = secured.url(secured.port, "eva", "wrong").replace("@", f"@{other.address},")
        with pytest.raises(Unauthenticated):
            AdminClient(parse(url)).leader()
    assert secured.audit().read_text().count("rejected") == 1
