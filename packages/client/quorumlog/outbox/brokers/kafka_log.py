"""Reads the log of librdkafka's consumer, which is the only place where it tells that it skips records."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Mapping
from typing import Any, Final

from .kafka import logger

_FAILURE_LOG_S: Final = 10.0
"""The shortest time between two log lines about failed connections, of which there can be 20 a second."""
_LEVELS: Final = (*[logging.CRITICAL] * 3, logging.ERROR, logging.WARNING, *[logging.INFO] * 2, logging.DEBUG)
"""Python's level for each value of the setting `log_level`."""
_NEW_TOPIC_ID: Final = re.compile(r"Topic \S+ changed id from (?!A{22} )")
"""A line of the debug context `topic`. The id is zero, in base64, until the first metadata arrives."""


class ConsumerLog:
    """The `logger` of one client. It passes on the lines that the service's settings ask for.

    A poll calls it, in order with the records. So it knows that the topic was recreated before that poll
    returns a record of the new topic.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        debug = settings.get("debug")
        self.settings: Final = {"logger": self, "debug": f"{debug},topic" if debug else "topic"}
        """What the client needs in addition."""
        self.is_topic_recreated = False
        self.last_failure = ""
        """Why the last connection to a broker has failed."""
        self._level = logging.DEBUG if debug else _LEVELS[int(settings.get("log_level", 6))]
        self._quiet_until = 0.0

    def log(self, level: int, text: str, facility: str, client: str, line: str) -> None:
        if facility == "FAIL":
            self.last_failure = line.partition("]: ")[2] or line  # without the name of librdkafka's thread
            if time.monotonic() < self._quiet_until:
                return
            self._quiet_until = time.monotonic() + _FAILURE_LOG_S
        if _NEW_TOPIC_ID.search(line):
            self.is_topic_recreated = True
        if facility == "OFFSET" and level >= logging.WARNING and "offset reset" in line:
            logger.warning(
                "Kafka no longer has the next record of a partition, so records may be lost: neither"
                " processed nor reversed. Retention has deleted them, or a broker has lost them. Have their"
                " producer send them again, and set retention.ms and retention.bytes for longer than a"
                " consumer can be down. librdkafka says: %s",
                line,
            )
        elif level >= self._level:
            logger.log(level, text, facility, client, line)
