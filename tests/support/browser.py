"""A headless Chromium that tests control with its DevTools protocol. It resolves no names, so it reaches
only loopback."""

import asyncio
import itertools
import json
import os
import shutil
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any

import aiohttp
import pytest

CHROMIUM = shutil.which("chromium")

START_S_MAX = 60
WAIT_S_MAX = 30
"""This limit only ends tests that hang. Tests wait for conditions."""

_FLAGS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND , EXCLUDE 127.0.0.1",
    "--remote-debugging-port=0",
)


class Browser:
    """One page in its own browser."""

    def __init__(self, profile: Path) -> None:
        """`profile`: a new empty directory."""
        self._profile = profile
        self._ids = itertools.count(1)
        self.console: list[str] = []
        """The errors of the page: exceptions, and everything that its security policy has blocked."""

    async def __aenter__(self) -> Browser:
        assert CHROMIUM
        # The sandbox of Chromium does not work for root.
        flags = [*_FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        with open(self._profile / "log", "wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                CHROMIUM, *flags, f"--user-data-dir={self._profile}", "about:blank", stdout=log, stderr=log
            )
        self._session = aiohttp.ClientSession()
        async with asyncio.timeout(START_S_MAX):
            port = await self._port()
            async with self._session.get(f"http://127.0.0.1:{port}/json/list") as answer:
                pages = [each for each in await answer.json() if each["type"] == "page"]
            self._socket = await self._session.ws_connect(pages[0]["webSocketDebuggerUrl"], max_msg_size=0)
        for domain in ("Page", "Runtime", "Log"):
            await self.send(f"{domain}.enable")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._socket.close()
        await self._session.close()
        self._process.terminate()
        await self._process.wait()

    async def _port(self) -> int:
        """Wait until the browser has written its port to a file."""
        file = self._profile / "DevToolsActivePort"
        while not (file.exists() and file.read_text().count("\n")):
            assert self._process.returncode is None, (self._profile / "log").read_text()
            await asyncio.sleep(0.02)  # the pause between two checks
        return int(file.read_text().splitlines()[0])

    async def send(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a command of the protocol, and return its result."""
        number = next(self._ids)
        await self._socket.send_json({"id": number, "method": method, "params": params})
        while True:
            message = await self._receive()
            if message.get("id") == number:
                assert "error" not in message, message
                return message["result"]

    async def _receive(self) -> dict[str, Any]:
        """Return the next response or event, and record the errors of the page."""
        message = json.loads(await self._socket.receive_str(timeout=2 * WAIT_S_MAX))
        if message.get("method") == "Runtime.exceptionThrown":
            self.console.append(str(message["params"]["exceptionDetails"]))
        elif message.get("method") == "Log.entryAdded":
            self.console.append(message["params"]["entry"]["text"])
        return message

    async def open(self, url: str) -> None:
        await self.send("Page.navigate", url=url)
        await self.wait("document.readyState === 'complete'")

    async def reload(self) -> None:
        """Reload the page, and wait until it has loaded. A script that ran meanwhile could be lost."""
        await self.until_loaded(self.send("Page.reload"))

    async def until_loaded(self, navigation: Awaitable[object]) -> None:
        await navigation
        event: dict[str, Any] = {}
        while event.get("method") != "Page.loadEventFired":
            event = await self._receive()

    async def run(self, script: str) -> Any:
        """Return the value of an expression, or the result of its promise."""
        given = await self.send(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True, userGesture=True
        )
        assert "exceptionDetails" not in given, given["exceptionDetails"]
        return given["result"].get("value")

    async def wait(self, condition: str) -> None:
        """Wait until an expression is true. The error shows the text of the page."""
        script = f"""new Promise((resolve) => {{
            let left = {WAIT_S_MAX * 50};
            const look = () => ({condition}) ? resolve(true) : left-- ? setTimeout(look, 20) : resolve(false);
            look();
        }})"""
        if not await self.run(script):
            shown = await self.run("document.body.innerText")
            raise AssertionError(f"{condition} never came true; {self.console}\n{shown}")

    async def wait_for_text(self, text: str, selector: str = "body") -> None:
        """Wait until an element shows a text."""
        await self.wait(f"document.querySelector({selector!r})?.innerText.includes({json.dumps(text)})")

    async def click(self, selector: str) -> None:
        """Wait until an element is visible, and click it."""
        await self.wait(f"document.querySelector({selector!r})?.checkVisibility()")
        await self.run(f"document.querySelector({selector!r}).click()")

    async def click_with_mouse(self, selector: str, count: int = 1) -> None:
        """Click where an element is, as a user does. With `count` 2, it is the second of a double click."""
        await self.wait(f"document.querySelector({selector!r})?.checkVisibility()")
        box = await self.run(f"document.querySelector({selector!r}).getBoundingClientRect().toJSON()")
        x, y = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        for kind in ("mousePressed", "mouseReleased"):
            await self.send("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=count)

    async def choose(self, selector: str, value: str) -> None:
        """Wait until a select element is visible, and choose an option."""
        field = f"document.querySelector({selector!r})"
        await self.wait(f"{field}?.checkVisibility()")
        await self.run(f"{field}.value = {json.dumps(value)}; {field}.dispatchEvent(new Event('change'))")

    async def enter(self, selector: str, text: str) -> None:
        """Wait until a field is visible, and replace its text."""
        await self.wait(f"document.querySelector({selector!r})?.checkVisibility()")
        await self.run(f"document.querySelector({selector!r}).select()")
        await self.run(f"document.querySelector({selector!r}).focus()")
        await self.type(text)

    async def type(self, text: str) -> None:
        """Type into the focused element."""
        await self.send("Input.insertText", text=text)

    async def press(self, key: str) -> None:
        text = {"text": "\r"} if key == "Enter" else {}
        code = {"Enter": 13, "Tab": 9, "Escape": 27}[key]
        for kind in ("keyDown", "keyUp"):
            await self.send(
                "Input.dispatchKeyEvent", type=kind, key=key, code=key, windowsVirtualKeyCode=code, **text
            )

    async def look(self, *, width: int, height: int, is_dark: bool = False) -> None:
        """Set the size of the window, and light or dark colours."""
        await self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        await self.send("Emulation.setEmulatedMedia", features=[scheme])

    async def screenshot(self, path: Path, *, is_whole: bool = True) -> None:
        """Save the whole page, or only what the window shows."""
        image = await self.send("Page.captureScreenshot", captureBeyondViewport=is_whole)
        path.write_bytes(b64decode(image["data"]))


@pytest.fixture
async def browser(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Browser]:
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    async with Browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser
