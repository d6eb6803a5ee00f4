"""A headless Chromium for testing the web UI.

The page may redraw an element at any time, so callers never get one. They name it by a CSS
selector: a read is a single script, and an action finds the element again if it was replaced.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlencode

import pytest
from selenium import webdriver
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.select import Select

from support.waiting import wait_until

T = TypeVar("T")
NEEDED = ("chromium", "chromedriver")
# The page's own listener is older, so it has run when the promise is resolved.
NAVIGATE = """
if (location.hash === arguments[0]) return;
location.hash = arguments[0];
return new Promise((resolve) => addEventListener("hashchange", () => resolve(), { once: true }));
"""
needs_browser = pytest.mark.skipif(
    not all(map(shutil.which, NEEDED)),
    reason="needs chromium and its driver (scripts/setup.sh browser)",
)


class Browser:
    """A browser window."""

    def __init__(self, driver: webdriver.Chrome | webdriver.Firefox) -> None:
        self._driver = driver

    def open(self, address: str) -> None:
        self._driver.get(address)

    def reload(self) -> None:
        self._driver.refresh()

    def go(self, view: str, **parameters: str) -> None:
        """Switch to a view of the web UI, and wait until the page has done so."""
        self.wait_for("nav a[aria-current]")
        self.run(NAVIGATE, f"#{view}?{urlencode(parameters)}".removesuffix("?"))
        self.wait_for(f'nav a[data-view="{view}"][aria-current]')

    @contextmanager
    def new_tab(self) -> Iterator[None]:
        """Use a new tab for the block."""
        first_tab = self._driver.current_window_handle
        self._driver.switch_to.new_window("tab")
        try:
            yield
        finally:
            self._driver.close()
            self._driver.switch_to.window(first_tab)

    def run(self, script: str, *arguments: str) -> Any:
        """Run the body of a JavaScript function and return its result; a promise is awaited."""
        return self._driver.execute_script(script, *arguments)

    def devtools(self, command: str, parameters: dict[str, Any]) -> None:
        """Send a command of the Chrome DevTools Protocol."""
        self._driver.execute_cdp_cmd(command, parameters)

    def address(self) -> str:
        return self._driver.current_url

    def cookies(self) -> list[str]:
        """Return the names of the page's cookies."""
        return [cookie["name"] for cookie in self._driver.get_cookies()]

    def count(self, selector: str) -> int:
        """Return the number of elements that match now."""
        return int(self.run("return document.querySelectorAll(arguments[0]).length", selector))

    def attributes(self, selector: str, name: str) -> list[str]:
        """Return an attribute of all elements that match now, in document order."""
        script = """
            const [selector, name] = arguments;
            return [...document.querySelectorAll(selector)].map((node) => node.getAttribute(name));
        """
        return list(self.run(script, selector, name))

    def attribute(self, selector: str, name: str) -> str:
        """Wait for an element, and return one of its attributes."""
        return self.until(lambda: self.attributes(selector, name), selector)[0]

    def is_displayed(self, selector: str) -> bool:
        script = "return document.querySelector(arguments[0])?.checkVisibility()"
        return bool(self.run(script, selector))

    def text(self, selector: str) -> str:
        """Return the text of an element, or "" if it is missing or hidden."""
        script = """
            const element = document.querySelector(arguments[0]);
            return element?.checkVisibility() ? element.textContent : "";
        """
        return str(self.run(script, selector))

    def wait_for(self, selector: str) -> None:
        """Wait until an element matches."""
        self.until(lambda: self.count(selector), selector)

    def wait_for_no(self, selector: str) -> None:
        """Wait until no element matches."""
        self.until(lambda: not self.count(selector), f"no {selector}")

    def wait_for_focus(self, selector: str) -> None:
        """Wait until the element that has the focus matches."""
        script = "return document.activeElement.matches(arguments[0])"
        self.until(lambda: self.run(script, selector), f"the focus on {selector}")

    def says(self, selector: str, text: str) -> None:
        """Wait until a visible element contains this text."""
        self.until(lambda: text in self.text(selector), f"{selector}: {text}")

    def until(self, condition: Callable[[], T | None], what: str) -> T:
        """Wait for a condition and return its value.

        An error of the driver means "not yet": the element is missing, covered or replaced, or
        the page is reloading. The message of a timeout has the last error.
        """
        last_error = None

        def attempt() -> T | None:
            nonlocal last_error
            try:
                return condition()
            except WebDriverException as error:
                last_error = error.msg
                return None

        def describe() -> str:
            page = self.text("body")[:300]
            return f"{what}\nerror: {last_error}\npage: {page}\nconsole: {self.troubles()[-10:]}"

        return wait_until(attempt, describe)

    def click(self, selector: str) -> None:
        """Wait until an element can be clicked, and click it."""
        self._act(selector, WebElement.click)

    def type(self, selector: str, text: str) -> None:
        """Wait until an element accepts keys, and type into it."""
        self._act(selector, lambda element: element.send_keys(text))

    def fill(self, selector: str, text: str) -> None:
        """Replace the text of a field."""
        self._act(selector, WebElement.clear)
        self.type(selector, text)

    def choose(self, selector: str, text: str) -> None:
        """Wait until a menu has an option with this text, and choose it."""
        self._act(selector, lambda element: Select(element).select_by_visible_text(text))

    def _act(self, selector: str, action: Callable[[WebElement], None]) -> None:
        def attempt() -> bool:
            element = self._driver.find_element(By.CSS_SELECTOR, selector)
            if not element.is_enabled():
                return False
            action(element)
            return True

        self.until(attempt, f"{selector} accepts input")

    def keys(self, text: str) -> None:
        """Type into the element that has the focus."""
        ActionChains(self._driver).send_keys(text).perform()

    @contextmanager
    def mouse_down(self, selector: str) -> Iterator[None]:
        """Press the mouse button on an element, and release it after the block."""
        self._act(
            selector, lambda element: ActionChains(self._driver).click_and_hold(element).perform()
        )
        try:
            yield
        finally:
            ActionChains(self._driver).release().perform()

    def shot(self, path: Path) -> None:
        self._driver.save_screenshot(str(path))

    def troubles(self) -> list[str]:
        """Return the console messages since the last call."""
        return [entry["message"] for entry in self._driver.get_log("browser")]


@contextmanager
def browser(width: int = 1280, height: int = 900, *arguments: str) -> Iterator[Browser]:
    """Run a browser for the block."""
    options = webdriver.ChromeOptions()
    for argument in (
        "--headless=new",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--disable-component-update",  # An update of certificates aborts TLS handshakes.
        f"--window-size={width},{height}",
        "--force-device-scale-factor=1",
        *arguments,
    ):
        options.add_argument(argument)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    service = webdriver.ChromeService(shutil.which("chromedriver"))
    driver = webdriver.Chrome(options, service)
    try:
        yield Browser(driver)
    finally:
        driver.quit()


@contextmanager
def firefox(downloads: Path) -> Iterator[Browser]:
    """Run Firefox for the block. It has neither ``devtools`` nor ``troubles``."""
    options = webdriver.FirefoxOptions()
    options.add_argument("--headless")
    options.binary_location = shutil.which("firefox")
    options.set_preference("browser.download.folderList", 2)  # the next line's
    options.set_preference("browser.download.dir", str(downloads))
    driver = webdriver.Firefox(options, webdriver.FirefoxService(shutil.which("geckodriver")))
    try:
        yield Browser(driver)
    finally:
        driver.quit()
