"""Drives a headless Chromium through Selenium.

The helpers never sleep for a fixed time. Each helper waits for a condition, with a timeout.
"""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from selenium.common.exceptions import StaleElementReferenceException, WebDriverException
from selenium.webdriver import Chrome
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webelement import WebElement

from tests.support.waiting import wait_until

UNKNOWN = "\N{EN DASH}"
"""The placeholder that the console shows for an unknown value."""
WAIT_TIMEOUT_SECONDS = 60.0
"""Default timeout in seconds for all waits.

The value is generous, because browsers are slow on a busy machine.
"""

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or ""
DRIVER = shutil.which("chromedriver") or ""
FLAGS = (
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    "--force-color-profile=srgb",
    # Render all pages in one process, instead of starting a process for each visit.
    "--in-process-gpu",
    "--renderer-process-limit=1",
    "--disable-site-isolation-trials",
)
DESKTOP = (1280, 800)
PHONE = (390, 844)
NARROW = (320, 640)
"""The smallest viewport that WCAG 2 requires: a small phone, or a desktop at 400% zoom."""


def need_chromium() -> None:
    """Skip the test if Chromium or its driver is not installed."""
    if not CHROMIUM or not DRIVER:
        pytest.skip("needs chromium and chromedriver: apt-get install chromium chromium-driver")


class Browser:
    """A Chromium instance, with helpers for interacting with the console."""

    def __init__(self, directory: Path) -> None:
        """Start the browser with a new profile in `directory`."""
        self.downloads = directory / "downloads"
        self.downloads.mkdir(parents=True)
        options = Options()
        options.binary_location = CHROMIUM
        for flag in (*FLAGS, f"--user-data-dir={directory / 'profile'}"):
            options.add_argument(flag)
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        # Native dialogs would block the test.
        options.set_capability("unhandledPromptBehavior", "ignore")
        options.add_experimental_option(
            "prefs", {"download.default_directory": str(self.downloads)}
        )
        self.driver = Chrome(service=Service(DRIVER), options=options)
        self.logged: list[str] = []
        self.size(*DESKTOP)

    def quit(self) -> None:
        self.driver.quit()

    def reset(self) -> None:
        """Reset the tabs, cookies, viewport, color scheme and error log between tests."""
        first, *others = self.driver.window_handles
        for window in others:
            self.driver.switch_to.window(window)
            self.driver.close()
        self.driver.switch_to.window(first)
        self.driver.get("about:blank")
        self.cdp("Network.clearBrowserCookies")
        self.color_scheme("light")
        self.size(*DESKTOP)
        self.logged_errors()
        self.logged.clear()

    def cdp(self, method: str, **parameters: Any) -> Any:
        """Send a Chrome DevTools Protocol command."""
        return self.driver.execute_cdp_cmd(method, parameters)

    def size(self, width: int, height: int) -> None:
        """Set the viewport size. A narrow viewport also emulates a touch screen."""
        phone = width < 600
        self.cdp(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=phone,
        )  # fmt: skip
        self.cdp("Emulation.setTouchEmulationEnabled", enabled=phone)

    def color_scheme(self, scheme: str) -> None:
        """Set the preferred color scheme, and disable animations for stable screenshots."""
        features = [
            {"name": "prefers-color-scheme", "value": scheme},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]
        self.cdp("Emulation.setEmulatedMedia", features=features)

    def open(self, address: str, view: str = "") -> Browser:
        """Open a node's console with empty storage and no cookies."""
        origin = f"http://{address}"
        self.cdp("Storage.clearDataForOrigin", origin=origin, storageTypes="all")
        self.driver.get("about:blank")
        # A late response to the previous page may have set a cookie again.
        self.cdp("Network.clearBrowserCookies")
        self.driver.get(f"{origin}/console/{view}")
        return self

    def tab(self, address: str, view: str = "") -> str:
        """Open the console in a new tab, switch to that tab, and return its handle."""
        self.driver.switch_to.new_window("tab")
        self.driver.get(f"http://{address}/console/{view}")
        return self.driver.current_window_handle

    def switch_to(self, tab: str) -> Browser:
        """Switch to an existing tab."""
        self.driver.switch_to.window(tab)
        return self

    def go(self, view: str) -> Browser:
        """Switch to another view without reloading the page."""
        self.run("location.hash = arguments[0]", view)
        return self

    def run(self, script: str, *arguments: Any) -> Any:
        """Run JavaScript in the page and return its result."""
        return self.driver.execute_script(script, *arguments)

    def run_async(self, script: str, *arguments: Any) -> Any:
        """Run asynchronous JavaScript and return its result.

        The script must pass the result to the callback in its last argument.
        """
        self.driver.set_script_timeout(60)
        return self.driver.execute_async_script(script, *arguments)

    def find(self, selector: str) -> WebElement:
        """Wait for a visible element and return it."""
        return self.until(lambda: self.shown(selector), selector)

    def shown(self, selector: str) -> WebElement | None:
        """Return the first visible element that matches, or None."""
        elements = self.driver.find_elements(By.CSS_SELECTOR, selector)
        return next((element for element in elements if element.is_displayed()), None)

    def click(self, selector: str) -> None:
        """Click an element as soon as it is clickable."""
        self.until(lambda: self._clicked(selector), f"{selector} to be clickable")

    def _clicked(self, selector: str) -> bool:
        element = self.shown(selector)
        if element is None:
            return False
        try:
            element.click()
        except WebDriverException:
            return False
        return True

    def action(self, name: str) -> None:
        """Click the button of the admin action `name` as soon as the button is enabled.

        A script checks the button and clicks it in one step. A simulated mouse click could miss,
        because the buttons move whenever a column of the members table changes width.
        """
        self.until(
            lambda: self.run(
                "const b = [...document.querySelectorAll('[data-action]')].find(b => "
                "b.dataset.action === arguments[0] && b.offsetParent && !b.disabled);"
                "b?.click(); return Boolean(b)",
                name,
            ),
            f"the action {name!r}",
        )

    def button(self, text: str) -> None:
        """Click the button with this label as soon as it is visible and enabled."""
        self.until(
            lambda: self.run(
                "const b = [...document.querySelectorAll('button')].find(b => "
                "b.textContent.trim() === arguments[0] && b.offsetParent && !b.disabled);"
                "b?.click(); return Boolean(b)",
                text,
            ),
            f"a button {text!r}",
        )

    def text(self, selector: str) -> str:
        """Return an element's text, or an empty string if the element doesn't exist."""
        text = self.run("return document.querySelector(arguments[0])?.innerText ?? ''", selector)
        return str(text)

    def see(self, words: str, selector: str = "body", seconds: float = WAIT_TIMEOUT_SECONDS) -> str:
        """Wait until an element contains `words`, and return its full text."""
        return self.until(
            lambda: words in self.text(selector) and self.text(selector),
            f"{words!r} in {selector} (current text: {self.text(selector)[:1500]!r})",
            seconds,
        )

    def until[T](
        self, done: Callable[[], T | None], what: str, seconds: float = WAIT_TIMEOUT_SECONDS
    ) -> T:
        """Wait until `done` returns true.

        The check is retried if the page replaces an element while `done` is running.
        """

        def check() -> T | None:
            try:
                return done()
            except StaleElementReferenceException:
                return None

        return wait_until(check, what, seconds)  # type: ignore[return-value]

    def press(self, *keys: str) -> None:
        """Send a key combination to the focused element."""
        element = self.driver.switch_to.active_element
        element.send_keys(*keys)

    def write(self, sql: str) -> WebElement:
        """Replace the editor's text in one step, as pasting does."""
        field = self.find("#sql")
        self.run(
            "const f = arguments[0]; f.focus(); f.select();"
            "document.execCommand('insertText', false, arguments[1])",
            field, sql,
        )  # fmt: skip
        return field

    def run_sql(self, sql: str) -> None:
        """Run SQL in the editor, and wait for it to finish."""
        self.write(sql).send_keys(Keys.CONTROL, Keys.ENTER)
        self.wait_until_done()

    def wait_until_done(self, seconds: float = WAIT_TIMEOUT_SECONDS) -> str:
        """Wait for the running statement to finish, and return its summary."""
        self.until(lambda: self.shown("#run"), "the end of the statement", seconds)
        return self.text(".summary")

    def cells(self) -> list[list[str]]:
        """Return the visible cells of the grid, without the row numbers."""
        rows = self.run(
            "return [...document.querySelectorAll('.view:not([hidden]) .grid-row')].map(r => "
            "[...r.querySelectorAll('[role=gridcell]')].map(c => c.textContent))"
        )
        return [[str(cell) for cell in row] for row in rows]

    def rows(self, expected: list[list[str]]) -> None:
        """Wait until the result grid shows the rows in `expected`."""
        self.until(lambda: self.cells() == expected, f"{expected} (current rows: {self.cells()})")

    def logged_errors(self) -> list[str]:
        """Return the errors in the browser's log, such as exceptions and CSP violations."""
        entries = self.driver.get_log("browser")  # type: ignore[no-untyped-call]
        self.logged += [entry["message"] for entry in entries if entry["level"] == "SEVERE"]
        return self.logged

    def horizontal_overflow(self) -> int:
        """Return the number of pixels by which the page overflows horizontally."""
        # Don't use `innerWidth`, which on a phone grows to include the overflow.
        overflow = self.run(
            "const { scrollWidth, clientWidth } = document.documentElement;"
            "return scrollWidth - clientWidth"
        )
        return int(overflow)

    def screenshot(self, path: Path) -> None:
        self.driver.save_screenshot(str(path))
