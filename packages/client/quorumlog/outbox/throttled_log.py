"""Warnings about problems that may affect thousands of messages."""

import logging
from collections.abc import Hashable

from .._protocol.redaction import redact
from ..throttle import Throttle
from .table import printable

logger = logging.getLogger("quorumlog.outbox")


def first_line(error: Exception) -> str:
    """Describe a database or broker error by its first line. Drivers quote values in the other lines."""
    text = redact(str(error).partition("\n")[0])
    return printable(f"{type(error).__name__}: {text}")


class ThrottledLog(Throttle):
    """Logs at most one warning a minute about each subject."""

    def warn(
        self,
        subject: Hashable,
        text: str,
        *values: str,
        level: int = logging.WARNING,
        error: BaseException | None = None,
    ) -> None:
        if self.is_new(subject):
            logger.log(level, text, *map(printable, values), exc_info=error)
