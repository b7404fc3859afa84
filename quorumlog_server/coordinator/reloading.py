"""Reloads a configuration file when it changes, such as one with tokens or secrets.

The file is polled by path and compared by content, so it does not matter whether it is rewritten,
renamed into place, or swapped through a symbolic link as Kubernetes does.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from quorumlog._text.files import decoded

logger = logging.getLogger("quorumlog.serve")

POLL_S: Final = 0.5
"""A change is accepted once two consecutive polls see it, since the writer may not have finished."""


class ReloadedFile[T]:
    """A text file whose latest valid content is kept, parsed, in `value`."""

    def __init__(self, path: Path, parse: Callable[[Path], T]) -> None:
        """Parse the file, propagating ValueError and OSError from `parse`. The error messages are logged, so
        they must not quote a secret."""
        self._path = path
        self._parse = parse
        self._polled = self._handled = self._content()
        self.value = parse(path)
        self._had_line_end = _has_line_end(self._polled)

    async def watch(self, on_reload: Callable[[T], None] = lambda _: None) -> None:
        """Keep `value` up to date until cancelled, and pass each new value to `on_reload`."""
        while True:
            await asyncio.sleep(POLL_S)
            if await asyncio.to_thread(self.poll):  # a network file system may hang
                on_reload(self.value)

    def poll(self) -> bool:
        """Poll the file and return whether `value` changed. An invalid file is ignored and logged once."""
        before, content = self._polled, self._content()
        self._polled = content
        if content != before or content == self._handled:
            return False
        self._handled = content
        try:
            value = self._parse(self._path)
            has_line_end = _has_line_end(content)
            # A truncated line can be valid, yet mean something different from the whole line.
            if self._had_line_end and not has_line_end:
                raise ValueError("it seems incomplete, because its last line has no line break")
        except (ValueError, OSError) as error:
            logger.error("cannot reload %s, so its previous content stays in use: %s", self._path, error)
            return False
        if self._content() != content:  # the file changed during parsing
            self._handled = None
            return False
        self.value, self._had_line_end = value, has_line_end
        logger.info("reloaded %s", self._path)
        return True

    def _content(self) -> bytes | None:
        """Return the content, or None if the file is unreadable or a pipe, which can be read only once."""
        try:
            return self._path.read_bytes() if self._path.is_file() else None
        except OSError:
            return None


def _has_line_end(content: bytes | None) -> bool:
    return content is not None and decoded(content).rstrip(" \t").endswith("\n")
