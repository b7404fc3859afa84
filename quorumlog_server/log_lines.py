"""Writes the log of a server process to standard error."""

import logging
import sys
from typing import Final

from quorumlog._text.printable import printable_lines

_FORMAT: Final = "%(asctime)s.%(msecs)03d %(levelname)-7s %(name)s: %(message)s"
_TIME_FORMAT: Final = "%Y-%m-%dT%H:%M:%S"
_CONTINUATION: Final = "\n    "


class LineFormatter(logging.Formatter):
    """Escapes control characters and indents continuation lines, so that input cannot forge a log entry."""

    def __init__(self) -> None:
        super().__init__(_FORMAT, _TIME_FORMAT)

    def format(self, record: logging.LogRecord) -> str:
        return printable_lines(super().format(record)).replace("\n", _CONTINUATION)


def log_to_standard_error(level: int) -> None:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LineFormatter())
    logging.basicConfig(handlers=[handler], level=level)
