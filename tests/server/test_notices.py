"""Notices reach webhooks, commands and mailboxes."""

import asyncio
import hmac
import json
from base64 import b64decode, b64encode
from math import inf

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from coordinator.attention.alerts import Notice, Recipient, Undelivered
from quorumlog_server.coordinator import notices

SECRET = "whsec_" + b64encode(b"a secret of 24 characters").decode()
NOTICE = Notice("n1", "http://pay:80", "it has failed for 6 minutes", 1_766_199_999_123, 12, ("a", "b;ls"))


def test_the_file() -> None:
    text = (
        f"# operators\n\n0m https://chat.example/hook {SECRET}\n 1h /bin/page\n0m\tmailto:ops@example.com\n"
    )
    assert notices.parse(text) == [
        Recipient(0, "https://chat.example/hook", SECRET),
        Recipient(3_600_000, "/bin/page"),
        Recipient(0, "mailto:ops@example.com"),
    ]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("soon /bin/page", "line 1: "),
        ("0m", "line 1: the duration must be followed by a URL"),
        ("0m page", "line 1: the duration must be followed by a URL"),
        ("0m https:///hook", "line 1: the duration must be followed by a URL"),
        ("0m /bin/page now", "line 1: unexpected text after the recipient"),
        ("0m https://chat.example/ hidden!", "line 1: a secret must be whsec_ followed by base64"),
    ],
)
def test_a_wrong_file(line, said) -> None:
    with pytest.raises(ValueError, match=said) as raised:
        notices.parse(line)
    assert "hidden" not in str(raised.value)


async def test_a_webhook_is_signed_and_retried_until_it_answers() -> None:
    received = []
    answers = [500, 302, 204]

    async def receive(request: web.Request) -> web.Response:
        received.append((request.headers, await request.text()))
        return web.Response(status=answers.pop(0), headers={"Location": "/elsewhere"})

    app = web.Application()
    app.router.add_post("/hook", receive)
    async with TestServer(app) as server:
        recipient = Recipient(0, str(server.make_url("/hook")), SECRET)
        assert [await notices.deliver(recipient, NOTICE) for _ in range(3)] == [
            Undelivered(),
            Undelivered(),
            None,
        ]
    assert await notices.deliver(recipient, NOTICE) == Undelivered(), "nobody listens"
    for headers, body in received:
        signed = f"n1.{headers['webhook-timestamp']}.{body}".encode()
        expected = b64encode(hmac.digest(b64decode(SECRET.removeprefix("whsec_")), signed, "sha256"))
        assert headers["webhook-signature"] == f"v1,{expected.decode()}"
        assert json.loads(body)["data"]["transactions"] == 12


async def test_a_command_gets_the_notice_and_a_mail_names_the_transactions(tmp_path, monkeypatch) -> None:
    command = tmp_path / "page"
    command.write_text(f"#!/bin/sh\ncat > {tmp_path}/got\n")
    command.chmod(0o700)
    assert await notices.deliver(Recipient(0, str(command)), NOTICE) is None
    assert json.loads((tmp_path / "got").read_text())["data"]["cause"] == "http://pay:80"
    monkeypatch.setattr(notices, "SENDMAIL", str(command))
    assert await notices.deliver(Recipient(0, "mailto:ops@example.com"), NOTICE) is None
    mail = (tmp_path / "got").read_text()
    assert "To: ops@example.com" in mail and "quorumlog tx show a\n" in mail
    assert "quorumlog tx show 'b;ls'" in mail, "people copy it into a shell"
    command.write_text("#!/bin/sh\nexit 3\n")
    assert await notices.deliver(Recipient(0, str(command)), NOTICE) == Undelivered()


async def test_a_webhook_that_breaks_leaves_no_secret_in_the_log(caplog) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.write(b"this is not HTTP\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        for url in (f"http://127.0.0.1:{port}/hidden", "http://127.0.0.1:99999/hidden"):
            assert await notices.deliver(Recipient(0, url), NOTICE) == Undelivered()
    assert len(caplog.records) == 2
    assert "hidden" not in caplog.text


@pytest.mark.parametrize(
    ("status", "retry_after", "asked"),
    [
        (503, "120", Undelivered(retry_after_s=120)),
        (503, "Sat, 26 Dec 2026 12:05:00 GMT", Undelivered(retry_after_s=300)),
        (500, "9" * 400, Undelivered(retry_after_s=3600)),
        (429, "soon", Undelivered(is_overloaded=True)),
        (502, "", Undelivered(is_overloaded=True)),
        (410, "", Undelivered(retry_after_s=inf)),
    ],
)
async def test_what_a_webhook_asks_of_its_sender(status, retry_after, asked) -> None:
    async def receive(request: web.Request) -> web.Response:
        headers = {"Retry-After": retry_after, "Date": "Sat, 26 Dec 2026 12:00:00 GMT"}
        return web.Response(status=status, headers=headers)

    app = web.Application()
    app.router.add_post("/hook", receive)
    async with TestServer(app) as server:
        assert await notices.deliver(Recipient(0, str(server.make_url("/hook"))), NOTICE) == asked
