"""Hostile input in the browser: injected markup, huge results, and large or binary values."""

from urllib.parse import quote

import pytest
from selenium.webdriver.common.keys import Keys

from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles
from tests.api.console.browser.test_sql_view import counting

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300)]

HOSTILE = (
    "<img src=x onerror=\"document.title='owned'\">",
    "<script>document.title='owned'</script>",
    "</textarea></pre><svg onload=\"document.title='owned'\">",
    "javascript:document.title='owned'",
    "{{7*7}} ${7*7} &lt;b&gt; \u202egnp.exe",
)


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def name(text: str) -> str:
    return '"' + text.replace('"', '""') + '"'


def assert_no_injection(page: Browser) -> None:
    """Assert that no injected script has run and no injected element exists."""
    assert page.run("return document.title") != "owned"
    count = page.run(
        "return document.querySelectorAll('main img, main script, main iframe').length"
    )
    assert count == 0


def test_markup_in_values_names_and_errors_is_shown_as_text(
    browser: Browser, nodes: Consoles
) -> None:
    page = browser.open(nodes.pages[0], "#sql")
    columns = ", ".join(f"{literal(text)} AS {name(text)}" for text in HOSTILE)
    page.run_sql(f"SELECT {columns}")
    page.rows([list(HOSTILE)])
    heads = page.run(
        "return [...document.querySelectorAll('.grid-head .cell')].map(c => c.textContent)"
    )
    assert heads[1:] == list(HOSTILE)
    page.press(Keys.TAB)
    page.run("document.querySelector('.grid').focus()")
    page.press(Keys.ENTER)
    assert page.find("dialog.value pre").text == HOSTILE[0]
    page.press(Keys.ESCAPE)
    page.run_sql(f"SELECT * FROM {name(HOSTILE[0])}")
    assert HOSTILE[0] in page.text(".result-error")
    page.button("History")
    page.find(".history li")
    assert_no_injection(page)


def test_markup_in_schema_and_palette_is_shown_as_text(browser: Browser, nodes: Consoles) -> None:
    for text in HOSTILE[:3]:
        nodes.execute(
            f"CREATE TABLE IF NOT EXISTS {name(text)}({name(text)} DEFAULT {literal(text)});"
            f"CREATE INDEX IF NOT EXISTS {name('i' + text)} ON {name(text)}({name(text)});"
        )
    page = browser.open(nodes.pages[0], f"#schema/{quote(HOSTILE[0], safe='')}")
    page.see(HOSTILE[0], ".detail h1")
    page.see("i" + HOSTILE[0], ".detail")
    page.see("No rows.", ".detail .first")
    page.button("Query")
    assert page.find("#sql").get_attribute("value") == f"SELECT * FROM {name(HOSTILE[0])} LIMIT 100"
    page.write("SELECT * FROM ")
    page.press(Keys.CONTROL, " ")
    page.press(Keys.CONTROL, "k")
    page.find("dialog.jump input").send_keys("onerror")
    page.see(HOSTILE[0], "dialog.jump")
    page.press(Keys.ESCAPE)
    assert_no_injection(page)
    for text in HOSTILE[:3]:
        nodes.execute(f"DROP TABLE {name(text)}")


@pytest.mark.parametrize("text", ["..", "two\nlines"])
@pytest.mark.nightly
def test_shows_table_whose_name_is_special_in_urls(
    text: str, browser: Browser, nodes: Consoles
) -> None:
    nodes.execute(f"CREATE TABLE {name(text)} AS SELECT 'the row of ' || {literal(text)} AS what")
    page = browser.open(nodes.pages[0], f"#schema/{quote(text, safe='')}")
    page.see("1 row", ".detail .count")
    page.see("the row of", ".detail .first")
    nodes.execute(f"DROP TABLE {name(text)}")


@pytest.mark.nightly
def test_huge_result_stops_at_row_limit(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#sql")
    page.write(counting(10_000_000, "i, 'row ' || i")).send_keys(Keys.CONTROL, Keys.ENTER)
    assert "Stopped after 100,000 rows" in page.wait_until_done(100)
    page.run("const g = document.querySelector('.grid'); g.scrollTop = g.scrollHeight")
    page.until(lambda: ["100000", "row 100000"] in page.cells(), "the last row")
    page.run_sql("SELECT 'still working'")
    page.rows([["still working"]])


@pytest.mark.nightly
def test_grid_renders_only_visible_rows(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#sql")
    page.run_sql("SELECT 1")
    elements = page.run_async(
        """const done = arguments[0];
        import('/console/static/results.js').then(({ Grid }) => {
          const grid = new Grid('measured', ['a', 'b', 'c', 'd', 'e', 'f', 'g', 'h']);
          document.querySelector('.table-container').replaceChildren(grid.element);
          const rows = Array.from({ length: 100000 }, (_, i) =>
            [i, i * 0.37, 'text of row ' + i, null, 'x', i % 7, {int: '9007199254740993'}, '' + i]);
          grid.add(rows);
          for (let turn = 0; turn < 100; turn += 1) {
            grid.element.scrollTop = (turn * 7919 * 26) % grid.element.scrollHeight;
            grid.draw();
          }
          done(grid.element.querySelectorAll('*').length);
        })"""
    )
    assert elements < 1_000


@pytest.mark.nightly
def test_truncates_large_and_binary_values(browser: Browser, nodes: Consoles) -> None:
    page = browser.open(nodes.pages[0], "#sql")
    page.run_sql("SELECT printf('%.*c', 5000000, 'x') AS long, zeroblob(5000000) AS bin, x'00ff41'")
    (row,) = page.cells()
    assert row[0].startswith("5,000,000 characters: xxx")
    assert row[1:] == ["x'000000000000000000000000…' 5.0 MB", "x'00ff41' 3 B"]
    page.run("document.querySelector('.grid').focus()")
    page.press(Keys.ENTER)
    page.see("the first 4,096 of 5,000,000 characters", "dialog.value")
    page.press(Keys.ESCAPE)
    page.press(Keys.END)
    page.press(Keys.ENTER)
    page.see("0000  00 ff 41", "dialog.value pre")
