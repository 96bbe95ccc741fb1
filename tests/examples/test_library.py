"""Tests that users of the library example see no errors when the leader is killed."""

import re
from concurrent.futures import ThreadPoolExecutor
from http.cookiejar import CookieJar
from threading import Event
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

from tests.support.ports import free_port

pytest.importorskip("django")
pytest.importorskip("gunicorn")

import raftsql
from tests.examples.conftest import Start
from tests.support.nodes import Cluster
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class Browser:
    """An HTTP client that keeps cookies and submits forms."""

    def __init__(self, port: int) -> None:
        self._root = f"http://127.0.0.1:{port}"
        self._opener = build_opener(HTTPCookieProcessor(CookieJar()))

    def get(self, path: str) -> str:
        with self._opener.open(self._root + path, timeout=60) as response:
            text: str = response.read().decode()
            return text

    def post(self, page: str, path: str, **fields: str) -> int:
        """Submit a form with the CSRF token from `page`, and return the response's status."""
        token = re.search(r'name="csrfmiddlewaretoken" value="(\w+)"', self.get(page))
        assert token is not None, "the page has no form"
        body = urlencode({"csrfmiddlewaretoken": token[1], **fields}).encode()
        try:
            with self._opener.open(self._root + path, body, timeout=60) as response:
                status: int = response.status
                return status
        except HTTPError as error:
            with error:
                return error.code


def is_serving(port: int) -> bool:
    try:
        return "Momo" in Browser(port).get("/")
    except URLError:
        return False


def test_requests_succeed_during_failover(cluster: Cluster, start: Start) -> None:
    cluster.start_nodes(3)
    port = free_port()
    start("library", "--port", str(port), url=cluster.url)
    wait_until(lambda: is_serving(port), "the first page")
    in_progress = Event()

    def reader(name: str) -> list[int]:
        browser = Browser(port)
        return [browser.post("/", f"/lend/{1 + n % 4}", reader=name) for n in range(20)]

    def librarian() -> list[int]:
        browser = Browser(port)
        login = "/admin/login/?next=/admin/"
        statuses = [browser.post(login, login, username="admin", password="admin")]
        for number in range(20):
            page = "/admin/library/book/add/"
            statuses.append(browser.post(page, page, title=f"Volume {number}", copies="1"))
            if number == 4:
                in_progress.set()
        return statuses

    with ThreadPoolExecutor() as pool:
        readers = [pool.submit(reader, name) for name in ("Ada", "Barbara", "Grace")]
        librarian_future = pool.submit(librarian)
        assert in_progress.wait(WAIT_TIMEOUT_SECONDS)
        cluster.leader().kill()
        statuses = [status for future in readers for status in future.result()]
        assert set(librarian_future.result()) == {200}

    assert set(statuses) == {200, 409}
    with raftsql.connect(cluster.url) as connection:
        lent = "SELECT count(*) FROM library_loan GROUP BY book_id"
        assert connection.execute(lent).fetchall() == [(5,)] * 4
        added = "SELECT count(*) FROM library_book WHERE title LIKE 'Volume%'"
        assert connection.execute(added).fetchone() == (20,)
        connection.close()
    assert statuses.count(200) == 20, "each loan must have one successful response"
    wait_until(lambda: '"Momo": 5' in Browser(port).get("/popular"), "the loans in a stale read")
