"""Shows the progress of a long command."""

import sys
import time
from typing import Final

from quorumlog._text.printable import printable

_REDRAW_INTERVAL_S: Final = 0.2
_BAR_COLUMNS: Final = 30


class Progress:
    """Shows progress in one line on standard error, if that is a terminal."""

    def __init__(self) -> None:
        self._is_shown = sys.stderr is not None and sys.stderr.isatty()
        self._drawn_s = time.monotonic()
        self._is_drawn = False

    def update(self, text: str) -> None:
        if self._is_due():
            self._drawn_s, self._is_drawn = time.monotonic(), True
            print(f"\r\033[K{printable(text)} ", end="", file=sys.stderr, flush=True)

    def bar(self, stage: str, fraction: float) -> None:
        """Show a progress bar for one stage of the work."""
        if self._is_due():
            self.update(
                f"{stage:<10} [{'#' * round(fraction * _BAR_COLUMNS):<{_BAR_COLUMNS}}] {fraction:4.0%}"
            )

    def _is_due(self) -> bool:
        return self._is_shown and time.monotonic() - self._drawn_s >= _REDRAW_INTERVAL_S

    def __enter__(self) -> Progress:
        return self

    def __exit__(self, *_: object) -> None:
        self.clear()

    def clear(self) -> None:
        """Erase the line, so that other output can take its place."""
        if self._is_drawn:
            self._is_drawn = False
            print("\r\033[K", end="", file=sys.stderr, flush=True)
