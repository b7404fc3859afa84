"""Answers the questions of the page."""

from __future__ import annotations

from tests.support.browser import Browser


async def confirm(browser: Browser, reason: str = "why", **fields: str) -> None:
    for name, text in (fields | {"reason": reason}).items():
        await browser.enter(f"#question [name={name}]", text)
    await browser.click("#question-yes")
