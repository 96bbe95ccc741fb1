"""The console of a cluster that has several databases."""

from pathlib import Path

import pytest

from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles
from tests.support.nodes import raftsql

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.nightly]


def test_opens_another_database_from_main(browser: Browser, tmp_path: Path) -> None:
    consoles = Consoles(tmp_path, 1)
    try:
        raftsql("database", "create", "orders", "--url", consoles.url).check_returncode()
        raftsql(consoles.url + "orders", "-c", "CREATE TABLE t AS SELECT 'own'").check_returncode()
        browser.open(consoles.pages[0]).see("healthy", ".databases")
        browser.see("only the database main", "#scope")
        browser.click(".databases a")
        browser.see("orders", "#database")
        browser.see("only the database orders", "#scope")
        browser.go("sql").run_sql("SELECT * FROM t")
        browser.rows([["own"]])
        browser.click("#database")
        browser.see("orders", ".databases")
        assert not browser.go("sql").find("textarea").get_property("value")
    finally:
        consoles.end()


COUNT_LINES = """
const cell = document.querySelector('.databases td:last-child');
cell.textContent = arguments[0];
return [...document.querySelectorAll('.databases th, .databases td:not(:last-child)')].map(each => {
  const range = document.createRange();
  range.selectNodeContents(each);
  return new Set([...range.getClientRects()].map(rect => Math.round(rect.bottom))).size;
});
"""


def test_long_problem_does_not_wrap_the_other_columns(browser: Browser, tmp_path: Path) -> None:
    consoles = Consoles(tmp_path, 1)
    try:
        raftsql("database", "create", "orders", "--url", consoles.url).check_returncode()
        browser.open(consoles.pages[0]).see("healthy", ".databases")
        assert set(browser.run(COUNT_LINES, "writes are rejected; " * 30)) == {1}
        assert not browser.horizontal_overflow()
    finally:
        consoles.end()
