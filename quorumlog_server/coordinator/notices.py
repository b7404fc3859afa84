"""Notifies operators of transactions that need attention: by webhook, command or email.

The --coordinator-notify-file has one line per recipient: how long transactions must have needed attention,
and the recipient to notify.

    0m  https://chat.example/hooks/operators whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw
    0m  mailto:operators@example.com
    1h  /usr/local/bin/call-an-engineer

Webhooks are signed and retried as specified by Standard Webhooks (version 1.0.0). A command gets the same
JSON on standard input.
"""

import asyncio
import json
import logging
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.message import EmailMessage
from http import HTTPStatus
from importlib import import_module
from math import inf
from typing import Final
from urllib.parse import urlsplit

from coordinator.attention.alerts import Notice, Recipient, Undelivered
from ngrpc.tls.credentials import channel_credentials
from quorumlog._protocol import webhooks
from quorumlog._protocol.hints import tx_command
from quorumlog._protocol.unavailability import parse_retry_after
from quorumlog._text.durations import duration_s
from quorumlog._text.files import decoded
from quorumlog._text.printable import printable
from quorumlog_server.settings.addresses import is_https

logger = logging.getLogger("quorumlog.serve")

TIMEOUT_S: Final = 15.0
"""The minimum recommended by Standard Webhooks."""
SENDMAIL: Final = "/usr/sbin/sendmail"
_OVERLOADED: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)


class _Failed(Exception):
    """A recipient rejected a notice. The message contains no secrets."""

    def __init__(self, message: str, undelivered: Undelivered) -> None:
        super().__init__(message)
        self.undelivered = undelivered


def read(path: str) -> list[Recipient]:
    """Read the recipients from a file. Raises ValueError and OSError."""
    with open(path, "rb") as file:
        return parse(decoded(file.read()))


def parse(text: str) -> list[Recipient]:
    """Parse a recipients file. Raises ValueError, with the line's number but not its content."""
    recipients = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        target, secret = [*words[1:], "", ""][:2]
        try:
            after_s = _delay_s(words[0])
            _check(target, secret, len(words))
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
        recipients.append(Recipient(round(after_s * 1000), target, secret))
    return recipients


def _delay_s(word: str) -> float:
    try:
        return duration_s(word)
    except ValueError:  # its message quotes the word, which may be a URL or a secret
        raise ValueError("a line must start with a duration and its unit, such as 0m or 1h") from None


def _check(target: str, secret: str, words: int) -> None:
    is_webhook = False
    with suppress(ValueError):  # its message may quote a password
        is_webhook = urlsplit(target).scheme in ("http", "https") and bool(urlsplit(target).hostname)
    if not (is_webhook or target.startswith("/") or (target.startswith("mailto:") and "@" in target)):
        raise ValueError(
            "the duration must be followed by a URL, mailto:ADDRESS, or the absolute path of a command"
        )
    if words > 2 + is_webhook:
        raise ValueError("unexpected text after the recipient; only a webhook takes a secret")
    if secret:
        webhooks.key_of(secret)
    if is_webhook:  # only webhooks need aiohttp; import it early, since it is too slow to load when sending
        import_module("aiohttp")


async def deliver(recipient: Recipient, notice: Notice) -> Undelivered | None:
    """Send a notice. Return None if it was delivered."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            if recipient.target.startswith("/"):
                await _run([recipient.target], _content(notice).encode())
            elif recipient.target.startswith("mailto:"):
                mail = _mail(recipient.target.removeprefix("mailto:"), notice)
                await _run([SENDMAIL, "-t", "-i"], bytes(mail))
            else:
                await _post(recipient, notice)
    except _Failed as error:
        problem, undelivered = str(error), error.undelivered
    except Exception as error:  # one failing recipient must not block the others
        # Other messages may contain a webhook URL, and even its path is often secret.
        is_safe = isinstance(error, OSError) and "://" not in str(error)
        problem = (str(error) if is_safe else "") or type(error).__name__
        undelivered = Undelivered(is_overloaded=isinstance(error, TimeoutError))
    else:
        return None
    outcome = "this node will not retry" if undelivered.retry_after_s == inf else "will retry"
    logger.warning("a notification about %s was not delivered: %s; %s", notice.cause, problem, outcome)
    return undelivered


async def _post(recipient: Recipient, notice: Notice) -> None:
    """Post the notice to a webhook. Raises _Failed and aiohttp's errors."""
    import aiohttp

    body = _content(notice).encode()
    keys = [webhooks.key_of(recipient.secret)] if recipient.secret else []
    headers = {"Content-Type": "application/json"} | webhooks.sign(keys, notice.notice_id, body, time.time())
    tls = await asyncio.to_thread(channel_credentials) if is_https(recipient.target) else True
    async with (
        aiohttp.ClientSession() as session,
        session.post(recipient.target, data=body, headers=headers, allow_redirects=False, ssl=tls) as reply,
    ):
        if 200 <= reply.status < 300:
            return
        wait_s = parse_retry_after(reply.headers.get("Retry-After", ""), reply.headers.get("Date", ""))
        raise _Failed(
            f"the webhook at {urlsplit(recipient.target).hostname} answered {reply.status}",
            Undelivered(reply.status in _OVERLOADED, inf if reply.status == HTTPStatus.GONE else wait_s),
        )


async def _run(command: Sequence[str], text: bytes) -> None:
    """Run `command` with `text` on standard input. Raises _Failed and OSError."""
    pipe, devnull = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
    # Without `env`, the command would inherit the server's own setting for grpcio's fork handlers.
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=devnull, stderr=devnull, env=dict(os.environ)
    )
    try:
        await process.communicate(text)
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise _Failed(f"{command[0]} exited with status {process.returncode}", Undelivered())


def _content(notice: Notice) -> str:
    return json.dumps(
        {
            "type": "transactions.need_attention",
            "timestamp": datetime.now(UTC).isoformat(timespec="seconds"),
            "data": {
                "cause": notice.cause,
                "reason": notice.reason,
                "since": _time(notice),
                "transactions": notice.count,
                "examples": notice.examples,
            },
        }
    )


def _mail(address: str, notice: Notice) -> EmailMessage:
    mail = EmailMessage()
    mail["To"] = address
    mail["Subject"] = printable(f"{notice.count} transactions need attention: {notice.cause}")[:200]
    lines = [
        f"Since {_time(notice)}: {notice.reason}",
        "",
        *(tx_command("show", gid) for gid in notice.examples),
        "quorumlog tx list --attention",
    ]
    mail.set_content("\n".join(map(printable, lines)) + "\n")
    return mail


def _time(notice: Notice) -> str:
    return datetime.fromtimestamp(notice.since_unix_ms / 1000, UTC).isoformat(timespec="seconds")
