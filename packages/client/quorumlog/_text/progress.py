"""A line that shows the progress of a long job."""

from time import monotonic
from typing import Final, TextIO

TERMINAL_INTERVAL_S: Final = 0.1
LOG_INTERVAL_S: Final = 5.0
"""The intervals between updates on a terminal and in other output."""


class ProgressLine:
    """Rewrites one line of a terminal. Any other stream gets a new line now and then."""

    def __init__(self, stream: TextIO) -> None:
        self._stream, self._is_terminal = stream, stream.isatty()
        self._shown_s, self._is_shown = monotonic(), False

    def update(self, text: str) -> None:
        """Show a text, unless the last one is recent."""
        if monotonic() >= self._shown_s + (TERMINAL_INTERVAL_S if self._is_terminal else LOG_INTERVAL_S):
            self.show(text)

    def show(self, text: str) -> None:
        self._shown_s, self._is_shown = monotonic(), True
        self._stream.write(f"\r{text}\x1b[K" if self._is_terminal else f"{text}\n")
        self._stream.flush()

    def clear(self) -> None:
        if self._is_terminal and self._is_shown:
            self._stream.write("\r\x1b[K")
            self._stream.flush()
