"""The SQL view in a real browser, against three real nodes."""

import csv
import json
from pathlib import Path

import pytest
from selenium.webdriver.common.keys import Keys

from tests.api.console.browser.chromium import Browser
from tests.api.console.browser.nodes import Consoles
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300)]

ENDLESS = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


def counting(count: int, columns: str = "i") -> str:
    """Return a query that generates `count` rows."""
    return (
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n "
        f"WHERE i < {count}) SELECT {columns} FROM n"
    )


@pytest.fixture
def page(browser: Browser, nodes: Consoles) -> Browser:
    """The SQL view of a node that joined the cluster after the bootstrap."""
    browser.open(nodes.pages[1], "#sql").find("#sql")
    return browser


def marked(page: Browser, kind: str) -> str:
    """Return the editor text that has the given kind of mark."""
    text = page.run(
        "return [...document.querySelectorAll(`.highlight .m-${arguments[0]}`)]"
        ".map(e => e.textContent).join('')",
        kind,
    )
    return str(text)


def test_runs_query_and_shows_rows(page: Browser) -> None:
    page.run_sql("SELECT title, price, cover FROM book WHERE id < 4 ORDER BY id")
    page.rows(
        [
            ["The Dispossessed", "9.5", "x'ffd8ffe000104a46' 8 B"],
            ["Solaris", "8.0", "NULL"],
            ["Λυσιστράτη", "NULL", "NULL"],
        ]
    )
    assert "3 rows in " in page.text(".summary")


@pytest.mark.nightly
def test_shows_floats_and_large_integers_exactly(
    page: Browser,
) -> None:
    page.run_sql("SELECT 3.0, 3, 9223372036854775807, 9e999")
    page.rows([["3.0", "3", "9223372036854775807", "inf"]])


def test_marks_error_position(page: Browser) -> None:
    page.run_sql("SELECT id,\n  titel\nFROM book")
    assert "no such column: titel" in page.text(".result-error")
    assert marked(page, "error") == "titel"
    assert page.text("#error-location") == "line 2, column 3"
    page.click("#error-location")
    assert page.run("return document.getElementById('sql').selectionStart") == 13
    page.write("SELECT 1")
    page.until(lambda: marked(page, "error") == "", "the error mark to disappear")


@pytest.mark.nightly
def test_error_position_accounts_for_surrogate_pairs(page: Browser) -> None:
    page.run_sql("SELECT '🛶🛶🛶', nothere FROM book")
    assert marked(page, "error") == "nothere"
    assert page.text("#error-location") == "line 1, column 15"


@pytest.mark.nightly
def test_error_position_accounts_for_selection_offset(page: Browser) -> None:
    field = page.write("SELECT 1;\nSELECT wrong")
    page.run("arguments[0].setSelectionRange(10, 22)", field)
    field.send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done()
    assert marked(page, "error") == "wrong"
    assert page.text("#error-location") == "line 2, column 8"


def test_cancels_long_statement_on_node(page: Browser, nodes: Consoles) -> None:
    page.write(ENDLESS).send_keys(Keys.CONTROL, Keys.ENTER)
    page.find("#cancel")
    page.press(Keys.ESCAPE)
    assert "Canceled" in page.wait_until_done()
    assert "was canceled" in page.text(".result-error")
    page.run_sql("SELECT 'still here'")
    page.rows([["still here"]])


@pytest.mark.nightly
def test_retries_cancel_that_arrives_before_query(page: Browser) -> None:
    # Hold back the query until the first cancellation request has failed.
    page.run(
        "const sent = fetch; window.statuses = [];"
        "let release; const held = new Promise((done) => { release = done; });"
        "window.fetch = async (path, options) => {"
        "  if (path === 'api/query') await held;"
        "  const response = await sent(path, options);"
        "  if (options.method === 'DELETE') { window.statuses.push(response.status); release(); }"
        "  return response;"
        "}"
    )
    page.write(ENDLESS).send_keys(Keys.CONTROL, Keys.ENTER)
    page.find("#cancel")
    page.press(Keys.ESCAPE)
    assert "Canceled" in page.wait_until_done()
    assert "was canceled" in page.text(".result-error")
    assert page.run("return window.statuses[0]") == 404
    page.run_sql("SELECT 'still here'")
    page.rows([["still here"]])


@pytest.mark.nightly
def test_each_statement_has_own_result_set(page: Browser) -> None:
    page.run_sql(
        "CREATE TABLE t(x); INSERT INTO t VALUES (1), (2); SELECT x FROM t; SELECT 7; DROP TABLE t"
    )
    assert "5 statements, 2 rows changed" in page.text(".summary")
    page.rows([["7"]])
    page.click(".chip")
    page.rows([["1"], ["2"]])


@pytest.mark.nightly
def test_sends_parameters_with_selected_types(page: Browser) -> None:
    page.write("SELECT typeof(:a), typeof(:b), typeof(:c), :big, hex(:d)")
    page.until(
        lambda: len(page.run("return [...document.querySelectorAll('.parameter')]")) == 5,
        "5 fields",
    )
    values = {"a": "12", "b": "1.5", "c": "12", "big": "9007199254740993", "d": "CAFE"}
    for name, value in values.items():
        page.find(f".parameter [aria-label='Value of :{name}']").send_keys(value)
    page.find(".parameter [aria-label='Type of :c'] option[value=text]").click()
    page.find(".parameter [aria-label='Type of :d'] option[value=blob]").click()
    page.find("#sql").send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done()
    page.rows([["integer", "real", "text", "9007199254740993", "CAFE"]])


@pytest.mark.nightly
def test_runs_query_at_each_consistency_level(page: Browser) -> None:
    for level in ("linearizable", "quorum", "session", "stale"):
        page.find(f"#consistency option[value='{level}'], #consistency").send_keys(level)
        page.run_sql("SELECT count(*) FROM author")
        page.rows([["3"]])


def test_indicates_open_transaction(page: Browser) -> None:
    page.run_sql("CREATE TABLE IF NOT EXISTS box(x)")
    page.button("Begin")
    page.see("in transaction", ".transaction")
    page.run_sql("INSERT INTO box VALUES (1)")
    page.run_sql("SELECT count(*) FROM box")
    page.rows([["1"]])
    page.button("Roll back")
    page.see("no transaction", ".transaction")
    page.run_sql("SELECT count(*) FROM box")
    page.rows([["0"]])


@pytest.mark.nightly
def test_accepts_typed_begin_and_commit(page: Browser) -> None:
    page.run_sql("CREATE TABLE IF NOT EXISTS drawer(x); BEGIN; INSERT INTO drawer VALUES (1)")
    page.see("in transaction", ".transaction")
    page.run_sql("COMMIT")
    page.see("no transaction", ".transaction")
    page.run_sql("SELECT count(*) FROM drawer; DROP TABLE drawer")
    page.rows([["1"]])


@pytest.mark.nightly
def test_double_click_begins_one_transaction(page: Browser) -> None:
    page.run(
        "const sent = fetch; window.begun = 0;"
        "window.fetch = (path, options) => {"
        "  if (path === 'api/transactions') window.begun += 1;"
        "  return sent(path, options);"
        "};"
        "const button = document.querySelector('.transaction button');"
        "button.click(); button.click()"
    )
    page.see("in transaction", ".transaction")
    assert page.run("return window.begun") == 1
    page.button("Roll back")
    page.see("no transaction", ".transaction")


@pytest.mark.nightly
def test_unloading_page_rolls_back_transaction(page: Browser) -> None:
    page.button("Begin")
    page.see("in transaction", ".transaction")
    page.run(
        "const send = window.fetch;"
        "window.fetch = (url, ...rest) => {"
        "  sessionStorage.setItem('requests', `${sessionStorage.getItem('requests')} ${url}`);"
        "  return send(url, ...rest);"
        "}"
    )
    page.driver.refresh()
    page.see("no transaction", ".transaction")
    assert "/rollback" in page.run("return sessionStorage.getItem('requests')")


@pytest.mark.nightly
def test_reports_unavailable_clipboard(page: Browser) -> None:
    page.run_sql("SELECT 'far away'")
    page.rows([["far away"]])
    # Browsers hide the clipboard API from remote pages that don't use HTTPS.
    page.run("Object.defineProperty(navigator, 'clipboard', {value: undefined})")
    page.run("document.querySelector('.grid').focus()")
    page.press(Keys.CONTROL, "c")
    page.see("Not copied", "#notices")


@pytest.mark.nightly
def test_warns_when_copied_cell_is_truncated(page: Browser) -> None:
    page.run_sql("SELECT printf('%05000d', 7)")
    page.see("5,000 characters", ".grid")
    page.run(
        "const writeText = async (text) => { window.copied = text; };"
        "Object.defineProperty(navigator, 'clipboard', {value: {writeText}})"
    )
    page.run("document.querySelector('.grid').focus()")
    page.press(Keys.CONTROL, "c")
    page.see("Copied the first 4,096 of 5,000 characters", "#notices")
    assert page.run("return window.copied.length") == 4096


@pytest.mark.nightly
def test_clears_indicator_of_expired_transaction(page: Browser) -> None:
    page.button("Begin")
    page.see("in transaction", ".transaction")
    page.run_sql("SELECT count(*) FROM author")
    # Simulate an idle timeout by rolling back just before the next query.
    page.run(
        "const sent = fetch;"
        "window.fetch = async (path, options) => {"
        "  if (path !== 'api/query') return sent(path, options);"
        "  window.fetch = sent;"
        "  const { transaction } = JSON.parse(options.body);"
        "  await sent(`api/transactions/${transaction}/rollback`, {...options, body: '{}'});"
        "  return sent(path, options);"
        "}"
    )
    page.run_sql("SELECT count(*) FROM author")
    assert "no longer open" in page.text(".result-error")
    page.see("no transaction", ".transaction")
    page.run_sql("SELECT count(*) FROM author")
    page.rows([["3"]])


@pytest.mark.nightly
def test_reports_invalid_blob_parameter(page: Browser) -> None:
    page.write("SELECT ?")
    page.find(".parameter option[value=blob]").click()
    page.find(".parameter input").send_keys("no hex")
    page.find("#sql").send_keys(Keys.CONTROL, Keys.ENTER)
    page.see("invalid hex", ".result-error")
    assert page.text(".result-error .kind") == "error"


@pytest.mark.nightly
def test_marks_pinned_and_rejected_spans(page: Browser) -> None:
    page.write("INSERT INTO diary(what) VALUES (random())")
    page.see("pinned", ".validation")
    assert marked(page, "pinned").startswith("random")
    page.write("ATTACH 'other.db' AS other")
    page.see("rejected", ".validation")
    assert "ATTACH" in marked(page, "rejected")
    assert "Instead, " in page.text(".validation")
    page.write("SELECT 1")
    page.see("needs to be replicated", ".validation")


@pytest.mark.nightly
def test_shows_plan_as_tree(page: Browser) -> None:
    page.write(
        "SELECT * FROM (SELECT author, count(*) FROM book GROUP BY author) "
        "JOIN author ON id = author"
    )
    page.press(Keys.CONTROL, Keys.SHIFT, "e")
    page.see("QUERY PLAN", ".plan")
    assert page.run("return document.querySelectorAll('.plan ul ul li').length") > 0


@pytest.mark.nightly
def test_completes_names_by_context(page: Browser) -> None:
    field = page.find("#sql")
    page.until(lambda: page.run("return document.querySelector('.tables li')"), "the tables")
    field.send_keys("SELECT * FROM bo")
    page.see("book", ".suggestions")
    field.send_keys(Keys.TAB, " AS b WHERE b.")
    page.see("price", ".suggestions")
    field.send_keys("pr", Keys.TAB, " > 9")
    assert field.get_attribute("value") == "SELECT * FROM book AS b WHERE b.price > 9"


@pytest.mark.nightly
def test_toggles_line_comments(page: Browser) -> None:
    field = page.write("SELECT 1\nFROM book")
    field.send_keys(Keys.CONTROL, "a")
    field.send_keys(Keys.CONTROL, "/")
    assert field.get_attribute("value") == "-- SELECT 1\n-- FROM book"
    field.send_keys(Keys.CONTROL, "/")
    assert field.get_attribute("value") == "SELECT 1\nFROM book"


@pytest.mark.nightly
def test_history_navigation_and_persistence(page: Browser) -> None:
    page.run_sql("SELECT 'first'")
    page.run_sql("SELECT 'second'")
    field = page.write("half a thou")
    field.send_keys(Keys.ALT, Keys.UP)
    field.send_keys(Keys.ALT, Keys.UP)
    assert field.get_attribute("value") == "SELECT 'first'"
    for _ in range(2):
        field.send_keys(Keys.ALT, Keys.DOWN)
    assert field.get_attribute("value") == "half a thou"
    page.driver.refresh()
    page.find("#sql")
    page.button("History")
    page.see("SELECT 'second'", ".history")


@pytest.mark.nightly
def test_inserts_multiline_statement_without_redrawing_each_line(page: Browser) -> None:
    page.run_sql("SELECT 1" + "\n" * 200 + "+ 1")
    field = page.write("SELECT 2")
    page.run(
        "window.drawn = new MutationObserver(() => {});"
        "window.drawn.observe(document.querySelector('.highlight code'), {childList: true});"
        "const field = document.getElementById('sql');"
        "field.dispatchEvent(new KeyboardEvent('keydown', {key: 'ArrowUp', altKey: true}));"
        "window.times = window.drawn.takeRecords().length"
    )
    assert str(field.get_attribute("value")).count("\n") == 200
    assert page.run("return document.querySelector('.numbers').textContent").endswith("201")
    assert page.run("return window.times") < 5


def downloaded(page: Browser, name: str) -> Path:
    """Wait for a download to finish, and return its path."""
    path = page.downloads / name
    wait_until(lambda: path.exists() and not list(page.downloads.glob("*.crdownload")), name)
    return path


@pytest.mark.nightly
def test_exports_full_result(page: Browser) -> None:
    for old in page.downloads.iterdir():
        old.unlink()
    page.write(counting(150_000, "i, 'row ' || i AS what"))
    page.click(".export")
    page.see("as result.csv", "#notices")
    with downloaded(page, "result.csv").open(newline="") as file:
        rows = list(csv.reader(file))
    assert rows[0] == ["i", "what"]
    assert len(rows) == 150_001
    assert rows[-1] == ["150000", "row 150000"]
    page.write("SELECT title, cover FROM book WHERE id = 1")
    page.click(".export:last-child")
    page.see("as result.json", "#notices")
    exported = json.loads(downloaded(page, "result.json").read_text())
    assert exported == [{"title": "The Dispossessed", "cover": "ffd8ffe000104a46"}]


@pytest.mark.nightly
def test_export_rejects_write_statement(page: Browser) -> None:
    page.write("INSERT INTO diary(what) VALUES ('twice?') RETURNING what")
    page.button("csv")
    page.see("Only queries can be exported", "#notices")
