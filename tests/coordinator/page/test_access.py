"""The page in a real browser, with a real member that has TLS and tokens."""

from pathlib import Path

import pytest

from quorumlog import Coordinator, Saga
from tests.support.browser import Browser
from tests.support.certificates import make_authority, make_certificate
from tests.support.coordinator.page import confirm
from tests.support.members import config_for, running
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

TOKENS = {role: f"{role}-0123456789abcdef" for role in ("submit", "read", "operate")}


async def enter_token(browser: Browser, role: str) -> None:
    await browser.enter("#token", TOKENS[role])
    await browser.press("Enter")


async def test_a_token_whose_role_is_too_small_is_replaced_and_then_forgotten(
    browser: Browser, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    make_authority(tmp_path)
    make_certificate(tmp_path, "server")
    (tmp_path / "tokens").write_text("".join(f"{token} {role} {role}r\n" for role, token in TOKENS.items()))
    url = f"https://127.0.0.1:{free_port()}"
    flags = ["--cert-file=server.crt", "--key-file=server.key", "--coordinator-token-file=tokens"]
    flags += [f"--listen-coordinator-urls={url}", "--participant-allow=127.0.0.1"]
    async with running(config_for(tmp_path / "n1", *flags)):
        async with Coordinator(url, cacert="ca.crt", token=TOKENS["submit"]) as client:
            await client.submit(Saga(gid="order-1").step(f"http://127.0.0.1:{free_port()}/pay", payload={}))
        await browser.send("Security.setIgnoreCertificateErrors", ignore=True)  # it has not got the test's CA
        await browser.open(f"{url}/#tx=order-1")
        await enter_token(browser, "submit")
        await browser.wait_for_text("lacks the role read. “Change token”", "#alerts")

        await browser.click("#change-token")
        await enter_token(browser, "read")
        await browser.click("#stop")
        await confirm(browser)
        await browser.wait_for_text("lacks the role operate. “Change token”", "#notice")

        await browser.click("#change-token")
        await enter_token(browser, "operate")
        await browser.wait("!document.getElementById('question').open")
        await browser.click("#stop")
        await confirm(browser)
        await browser.wait_for_text("order-1 was stopped.", "#notice")

        await browser.until_loaded(browser.click("#sign-out"))
        await browser.wait_for_text("This node requires a token.", "#question")
        assert await browser.run("sessionStorage.length") == 0
        assert "stopped" not in await browser.run("document.body.innerText")
