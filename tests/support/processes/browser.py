"""A headless Chromium for testing the web UI."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import pytest
from selenium import webdriver
from selenium.webdriver import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.remote.webelement import WebElement

from support.waiting import wait_until

T = TypeVar("T")
NEEDED = ("chromium", "chromedriver")
needs_browser = pytest.mark.skipif(
    not all(map(shutil.which, NEEDED)),
    reason="needs chromium and its driver (scripts/setup.sh browser)",
)


class Browser:
    """A browser window."""

    def __init__(self, driver: webdriver.Chrome) -> None:
        self.driver = driver

    def open(self, address: str) -> None:
        self.driver.get(address)

    def one(self, selector: str) -> WebElement:
        """Wait for an element and return it."""
        return self.until(lambda: next(iter(self.all(selector)), None), selector)

    def all(self, selector: str) -> list[WebElement]:
        elements: list[WebElement] = self.driver.find_elements(By.CSS_SELECTOR, selector)
        return elements

    def text(self, selector: str) -> str:
        text: str = self.driver.execute_script(
            "return document.querySelector(arguments[0])?.textContent ?? ''", selector
        )
        return text

    def says(self, selector: str, text: str) -> None:
        """Wait until an element contains this text."""
        self.until(lambda: text in self.text(selector), f"{selector}: {text}")

    def until(self, condition: Callable[[], T | None], what: str) -> T:
        """Wait for a condition and return its value."""

        def describe() -> str:
            return f"{what}\npage: {self.text('body')[:300]}\nconsole: {self.troubles()[-10:]}"

        return wait_until(condition, describe)

    def keys(self, text: str) -> None:
        """Type into the element that has the focus."""
        ActionChains(self.driver).send_keys(text).perform()

    def shot(self, path: Path) -> None:
        self.driver.save_screenshot(str(path))

    def troubles(self) -> list[str]:
        """Return the console messages since the last call."""
        return [entry["message"] for entry in self.driver.get_log("browser")]  # type: ignore[no-untyped-call]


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
