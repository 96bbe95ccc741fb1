"""The Statements view: ranking statements, and ending a transaction."""

import pytest

import raftsql
from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.nightly]

FIRST_ROW = "#statistics tbody tr:first-child"


def test_sorts_and_resets_statistics(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#statements")
    # The page's own queries of the schema would count if they finished after the reset.
    is_loaded = "return document.querySelector('.view.schema')?.textContent.includes('book')"
    page.until(lambda: page.run(is_loaded), "the schema")
    page.button("Reset")
    page.button("Reset statistics")
    page.see("0 statements", "#statistics")
    with raftsql.connect(nodes.url, autocommit=True) as connection:
        connection.execute("SELECT id AS \"<b>\" FROM book WHERE price > 0 OR title = 'secret'")
        for _ in range(3):
            connection.execute("SELECT 1")
    page.button("Refresh")
    page.see("scans all of book", "#statistics")
    page.click("[data-field=calls]")
    page.see("SELECT ?", FIRST_ROW)
    page.see('AS "<b>" FROM book WHERE price > ? OR title = ?', "#statistics")


def test_rolls_back_transaction(browser: Browser, nodes: Consoles) -> None:
    with raftsql.connect(nodes.url) as connection:
        connection.execute("UPDATE book SET price = 0")
        page = browser.open(nodes.pages[0], "#statements")
        page.see("holding lock", "#activity")
        page.click("#activity button")
        page.button("Roll back transaction")
        page.see("no transaction or result is open", "#activity")
        with pytest.raises(raftsql.TransactionLost, match="administrator"):
            connection.commit()
        connection.rollback()
