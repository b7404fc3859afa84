"""Warnings about problems that may affect thousands of messages."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable
from typing import Final

from .._protocol.redaction import redact
from .table import printable

INTERVAL_S: Final = 60.0
_SUBJECTS_MAX: Final = 100
"""The maximum number of subjects logged per interval."""

logger = logging.getLogger("quorumlog.outbox")


def first_line(error: Exception) -> str:
    """Describe a database or broker error by its first line. Drivers quote values in the other lines."""
    text = redact(str(error).partition("\n")[0])
    return printable(f"{type(error).__name__}: {text}")


class ThrottledLog:
    """Logs at most one warning a minute about each subject."""

    def __init__(self) -> None:
        self._subjects: set[Hashable] = set()
        self._until = 0.0

    def warn(
        self,
        subject: Hashable,
        text: str,
        *values: str,
        level: int = logging.WARNING,
        error: BaseException | None = None,
    ) -> None:
        if (now := time.monotonic()) >= self._until:
            self._subjects, self._until = set(), now + INTERVAL_S
        if subject not in self._subjects and len(self._subjects) < _SUBJECTS_MAX:
            self._subjects.add(subject)
            logger.log(level, text, *map(printable, values), exc_info=error)
