"""Serves the page for a coordinator in this process, and operates it in a browser."""

from dataclasses import replace
from unittest.mock import AsyncMock

from coordinator.coordinator import Coordinator
from tests.support.browser import Browser
from tests.support.coordinator.fake import HEALTHY
from tests.support.coordinator.serving import SETTINGS, ApiServer


def served(coordinator: Coordinator) -> ApiServer:
    return ApiServer(coordinator, replace(SETTINGS, observe_cluster=AsyncMock(return_value=HEALTHY)))


def offered(browser: Browser):
    return browser.run("[...document.querySelectorAll('#actions :not([hidden])')].map((each) => each.id)")


async def confirm(browser: Browser, reason: str = "why", **fields: str) -> None:
    for name, text in (fields | {"reason": reason}).items():
        await browser.enter(f"#question [name={name}]", text)
    await browser.click("#question-yes")
