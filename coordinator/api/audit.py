"""The audit log of rejected requests and operator actions, each with its token's name.

It never contains tokens, participant URLs or payloads.
"""

import asyncio
import logging
from collections import Counter
from contextlib import suppress
from typing import Final

from coordinator.api import bodies
from coordinator.api.answers import status_of
from coordinator.api.messages import Request
from coordinator.api.params import Params
from coordinator.errors import BadRequest, CoordinatorError
from quorumlog._protocol.redaction import redact
from quorumlog._text.printable import printable

logger = logging.getLogger("quorumlog.audit")

REFUSALS_MAX: Final = 20
"""The limit on logged rejections per token, status and interval. The rest are only counted. All requests
without a valid token share one limit, so they cannot crowd out the rejections of a known token."""
INTERVAL_S: Final = 60.0
TEXT_CHARACTERS_MAX: Final = 300
_SUBJECTS: Final = ("topic", "step", "event", "message", "dry_run", "reason")
"""The parameters of an operator's request that are logged."""
_SELECTORS: Final = ("id", "tag", "status", "type", "service", "function", "since", "until")
"""The logged parameters that select transactions. A purge deletes the timeline, so only this log records who
requested it."""


class AuditLog:
    """Logs operator actions, and rejected requests up to a rate limit."""

    def __init__(self) -> None:
        self._refusals: Counter[tuple[str, int]] = Counter()
        """The refusals of the current interval, by token and status."""

    def refusal(self, request: Request, error: CoordinatorError) -> None:
        if not self._refusals:
            asyncio.get_running_loop().call_later(INTERVAL_S, self._end_interval)
        kind = _token(request), status_of(error)
        self._refusals[kind] += 1
        if self._refusals[kind] <= REFUSALS_MAX:
            logger.warning("refused %s with %s: %d %s", _describe(request), *kind, _text(str(error)))

    def _end_interval(self) -> None:
        for (token, status), count in self._refusals.items():
            if (more := count - REFUSALS_MAX) > 0:
                logger.warning(
                    "refused %d more requests with %s in %d s: %d", more, token, INTERVAL_S, status
                )
        self._refusals.clear()

    def action(self, request: Request, status: int) -> None:
        """Log a request that needs the role `operate`, with the status of its response."""
        params = Params(request)
        subjects = {name: redact(params.text(name)) for name in _SUBJECTS}
        subjects |= {name: redact(" ".join(params.texts(name))) for name in _SELECTORS}
        if "gid" not in request.path_params:  # otherwise the body is a user's value
            with suppress(BadRequest):  # most have no body
                subjects["gid"] = bodies.read_body(request).text("gid")
        details = "".join(
            f" {name}={text[:TEXT_CHARACTERS_MAX]!r}" for name, text in subjects.items() if text
        )
        token = f" with {_token(request)}" if request.has_token else ""  # the node may need none
        logger.warning("operator's request %s%s: %d%s", _describe(request), token, status, details)


def _describe(request: Request) -> str:
    sender = request.remote or "this machine"
    return f"{request.method} {_text(request.path)} from {sender}"


def _token(request: Request) -> str:
    return f"the token of {_text(request.caller)}" if request.has_token else "no valid token"


def _text(text: str) -> str:
    return printable(redact(text)[:TEXT_CHARACTERS_MAX])
