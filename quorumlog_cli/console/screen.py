"""A full-screen terminal display that is redrawn in place."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from quorumlog_cli.console.format import crop
from quorumlog_cli.console.output import Output

_ENTER_SCREEN: Final = b"\x1b[?1049h"
_LEAVE_SCREEN: Final = b"\x1b[?1049l"
_HOME: Final = b"\x1b[H"
_CLEAR_LINE: Final = "\x1b[K"
_CLEAR_BELOW: Final = b"\x1b[J"


@contextmanager
def full_screen(output: Output) -> Iterator[Callable[[Sequence[str]], None]]:
    """Yield a function that redraws the screen. Restore the terminal on exit."""

    def show(lines: Sequence[str]) -> None:
        size = shutil.get_terminal_size()
        shown = "\r\n".join(f"{crop(line, size.columns)}{_CLEAR_LINE}" for line in lines[: size.lines])
        output.write(_HOME + shown.encode() + _CLEAR_BELOW)
        output.flush()

    output.write(_ENTER_SCREEN)
    try:
        yield show
    finally:
        output.write(_LEAVE_SCREEN)
        output.flush()
