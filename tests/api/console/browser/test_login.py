"""Login and permissions in the browser, on a cluster with users."""

from collections.abc import Iterator
from contextlib import suppress

import pytest
from selenium.common.exceptions import ElementNotInteractableException
from selenium.webdriver.common.keys import Keys

from raftsql_proto import users_pb2
from tests.api.console.browser.chromium import DESKTOP, NARROW, Browser, need_chromium
from tests.api.console.browser.nodes import Consoles
from tests.support.nodes import call_admin, status_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(300)]

PASSWORDS = {"root": "the root's word", "ann": "the word of ann", "eva": "the word of eva"}


def user_url(nodes: Consoles, number: int, user: str) -> str:
    """Return the URL for connecting to a node as a user."""
    login = f"{user}:{PASSWORDS[user].replace(' ', '%20')}@" if user else ""
    return f"raftsql://{login}{nodes.nodes[number].address}/"


def change(nodes: Consoles, actor: str, target: str, **fields: object) -> None:
    """Change the user `target` through the Users service, logged in as `actor`."""
    request = users_pb2.ChangeRequest(user=target, **fields)  # type: ignore[arg-type]
    call_admin(user_url(nodes, 0, actor), "Change", request)


def is_replicated(nodes: Consoles) -> bool:
    """Return whether all nodes have applied the same index, and therefore know all users."""
    numbers = range(len(nodes.nodes))
    applied = {status_of(user_url(nodes, n, "root")).get("applied_index") for n in numbers}
    return len(applied) == 1 and None not in applied  # None means that the login failed.


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consoles]:
    """Three nodes with users.

    `root` is an admin, `ann` can write to `orders`, and `eva` can read `orders`.
    """
    need_chromium()
    nodes = Consoles(tmp_path_factory.mktemp("guarded"))
    try:
        nodes.execute(
            "CREATE TABLE orders(what); CREATE TABLE secrets(what);"
            "INSERT INTO orders VALUES ('tea')"
        )
        change(
            nodes, "", "root", add=users_pb2.AddUser(password=PASSWORDS["root"], role="ROLE_ADMIN")
        )
        for name in ("ann", "eva"):
            change(nodes, "root", name, add=users_pb2.AddUser(password=PASSWORDS[name]))
        change(
            nodes,
            "root",
            "ann",
            grant=users_pb2.GrantPermission(role="ROLE_WRITE", table="orders"),
        )
        change(
            nodes, "root", "eva", grant=users_pb2.GrantPermission(role="ROLE_READ", table="orders")
        )
        wait_until(lambda: is_replicated(nodes), "the users on every node")
        yield nodes
    finally:
        nodes.end()


def log_in(page: Browser, user: str, password: str = "") -> Browser:
    """Fill in and submit the login dialog."""
    field = page.find("dialog.login [name=user]")
    field.clear()
    field.send_keys(user)
    page.find("dialog.login [name=password]").send_keys(password or PASSWORDS[user], Keys.ENTER)
    return page


def test_shows_nothing_before_login(browser: Browser, secured: Consoles) -> None:
    page = browser.open(secured.pages[0])
    page.find("dialog.login")
    page.press(Keys.ESCAPE)
    page.press(Keys.ESCAPE)
    page.find("dialog.login")
    assert page.text("#main") == ""
    log_in(page, "ann", "a guess")
    page.see("password", "dialog.login .error")
    assert page.text("#main") == ""


def test_admin_logs_in_and_out(browser: Browser, secured: Consoles) -> None:
    page = log_in(browser.open(secured.pages[0]), "root")
    page.see("is the leader in term")
    page.see("root", ".who")
    assert page.shown("[data-action=Verify]").is_enabled()  # type: ignore[union-attr]
    page.size(*NARROW)
    assert page.horizontal_overflow() <= 0
    page.size(*DESKTOP)
    page.click("[aria-label='Log out']")
    page.find("dialog.login")
    assert page.text("#main") == ""


def test_rejects_operations_without_permission(browser: Browser, secured: Consoles) -> None:
    page = log_in(browser.open(secured.pages[1]), "eva")
    page.see("is the leader in term")
    page.see("requires the admin role")
    assert page.run("return [...document.querySelectorAll('[data-action]')].every(b => b.disabled)")
    page.go("#sql")
    page.run_sql("SELECT what FROM orders")
    page.rows([["tea"]])
    for sql in (
        "SELECT what FROM secrets",
        "INSERT INTO orders VALUES ('more')",
        "DROP TABLE orders",
    ):
        page.run_sql(sql)
        assert page.text(".result-error") != "", sql
    page.run_sql("SELECT count(*) FROM orders")
    page.rows([["1"]])


def test_node_rejects_action_from_manually_enabled_button(
    browser: Browser, secured: Consoles
) -> None:
    page = log_in(browser.open(secured.pages[1]), "ann")
    page.see("is the leader in term")
    page.run("document.querySelector('[data-action=Compact]').disabled = false")
    page.click("[data-action=Compact]")
    page.button("Compact the log")
    page.see("admin", "dialog[open] .error")


def test_expired_login_prompts_for_login_and_keeps_draft(
    browser: Browser, secured: Consoles
) -> None:
    page = log_in(browser.open(secured.pages[0], "#sql"), "ann")
    text = "SELECT what FROM orders -- half an hour of thought"
    page.write(text)
    # Simulate an expired login, or a logout in another tab.
    page.run_async(
        "const done = arguments[0]; fetch('api/logout', {method: 'POST', body: '{}', headers: "
        "{'X-Raftsql-Console': '1', 'Content-Type': 'application/json'}}).then(() => done())"
    )
    page.see("Your login has expired", "dialog.login")
    log_in(page, "ann")
    page.until(lambda: page.shown("dialog.login") is None, "the login dialog to close")
    field = page.find("#sql")
    assert field.get_attribute("value") == text
    field.send_keys(Keys.CONTROL, Keys.ENTER)
    page.wait_until_done()
    page.rows([["tea"]])


def test_tab_resets_when_another_tab_switches_user(browser: Browser, secured: Consoles) -> None:
    page = log_in(browser.open(secured.pages[0], "#sql"), "ann")
    page.write("SELECT 'private to ann'")
    page.see("deterministic", ".validation")  # A check after the logout would ask for a login.
    first = page.driver.current_window_handle
    page.tab(secured.pages[0])
    page.see("ann", ".who")
    page.click("[aria-label='Log out']")
    log_in(page, "eva")
    page.see("eva", ".who")
    page.switch_to(first).see("eva", ".who")
    assert page.find("#sql").get_attribute("value") == ""


def test_draft_is_not_visible_to_next_user(browser: Browser, secured: Consoles) -> None:
    page = log_in(browser.open(secured.pages[0], "#sql"), "ann")
    page.write("SELECT 'private to ann'")
    page.cdp("Network.clearBrowserCookies")
    with suppress(ElementNotInteractableException):  # The login dialog may already be open.
        page.find("#sql").send_keys(Keys.CONTROL, Keys.ENTER)
    page.until(lambda: page.shown("dialog.login"), "the login")
    log_in(page, "eva")
    page.see("eva", ".who")
    page.until(lambda: page.shown("dialog.login") is None, "the login dialog to close")
    assert page.find("#sql").get_attribute("value") == ""
