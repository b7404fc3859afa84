"""Writes the log of a server process to standard error."""

import logging
import sys
from typing import Final

from quorumlog._text.printable import printable_lines
from quorumlog_server.member_names import with_names

_FORMAT: Final = "%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s"
_TIME_FORMAT: Final = "%Y-%m-%dT%H:%M:%S"
_CONTINUATION: Final = "\n    "

MEMBER_NAMES: Final[dict[int, str]] = {}
"""The names that this process has learned. Raft knows members by their ids, and people by their names."""


class LineFormatter(logging.Formatter):
    """Adds the names of members. Escapes control characters and indents continuation lines, so that input
    cannot forge a log entry."""

    def __init__(self) -> None:
        super().__init__(_FORMAT, _TIME_FORMAT)

    def format(self, record: logging.LogRecord) -> str:
        return printable_lines(with_names(super().format(record), MEMBER_NAMES)).replace("\n", _CONTINUATION)


def log_to_standard_error(level: int) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LineFormatter())
    logging.basicConfig(handlers=[handler], level=level)
