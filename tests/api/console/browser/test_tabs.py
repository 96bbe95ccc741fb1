"""Many console tabs in one browser.

All tabs share the browser's limit of six connections per host.
"""

import pytest
from selenium.webdriver.common.keys import Keys

from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.nightly]

PAGES = 7
"""The number of pages to open, which exceeds the connection limit."""
SECONDS = 30.0
"""Timeout for a query, in seconds.

Chromium closes a leaked connection after a minute, so a longer timeout would hide the leak.
"""


def assert_query_works(page: Browser) -> None:
    """Assert that the visible page can still get a connection to run a query."""
    page.write("SELECT 'answered'").send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done(SECONDS)
    page.rows([["answered"]])


def test_unloaded_page_releases_connection(browser: Browser, nodes: Consoles) -> None:
    for _ in range(PAGES):
        page = browser.open(nodes.pages[0], "#sql")
        assert_query_works(page)


def test_hidden_tabs_release_connections(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#sql")
    assert_query_works(page)
    first = page.driver.current_window_handle
    for _ in range(PAGES):
        page.tab(nodes.pages[0], "#sql")
        assert_query_works(page)
    page.switch_to(first).go("#cluster")
    applied = "tr[data-node='1'] [data-label=Applied]"
    before = page.text(applied)
    nodes.execute("INSERT INTO diary(what) VALUES ('seen again')")
    page.until(lambda: page.text(applied) != before, "a status update", SECONDS)


def test_page_reconnects_after_back_navigation(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0])
    page.see("is the leader in term", "#headline")
    page.driver.get("about:blank")
    page.driver.back()
    page.see("is the leader in term", "#headline")
    applied = "tr[data-node='1'] [data-label=Applied]"
    before = page.text(applied)
    nodes.execute("INSERT INTO diary(what) VALUES ('come back')")
    page.until(lambda: page.text(applied) != before, "a status update", SECONDS)
    assert page.text("#banner") == ""
