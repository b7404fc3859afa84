r"""Escapes untrusted text for terminals, logs and web pages.

Keys, values, member names, file names and messages are untrusted. An escape sequence could clear a terminal
or hide a line, a line break could forge a log entry, and some characters reverse the text direction. All
human-readable output therefore goes through this module, which shows such characters as "\x1b" or "\u202e".
"""

import codecs
import re
from typing import Final

_UNSAFE_CHARACTERS: Final = (
    r"\x00-\x08\x0b-\x1f\x7f-\x9f"  # control characters, except for tab and line feed
    r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"  # bidirectional text controls
    r"\u2028\u2029\ufeff\ufff9-\ufffb"  # line and paragraph separators, and invisible marks
    r"\ud800-\udfff"  # surrogates
)
# Compiled on first use: compiling would slow the start of every command, and few strings need escaping.
_MULTILINE_PATTERN: Final = f"[{_UNSAFE_CHARACTERS}]"
_SINGLE_LINE_PATTERN: Final = rf"[\t\n{_UNSAFE_CHARACTERS}]"


def printable(text: str) -> str:
    """Return `text` as one line, with control characters and other unsafe characters escaped."""
    return text if text.isprintable() else re.sub(_SINGLE_LINE_PATTERN, _escape, text)


def printable_lines(text: str) -> str:
    """Like `printable`, but keep line feeds and tabs."""
    return text if text.isprintable() else re.sub(_MULTILINE_PATTERN, _escape, text)


def printable_json(line: str) -> str:
    """Like `printable`, but use JSON escapes so that a line of JSON keeps its meaning."""
    is_safe = "\x7f" not in line if line.isascii() else line.isprintable()  # JSON escapes the other controls
    return line if is_safe else re.sub(_SINGLE_LINE_PATTERN, lambda match: f"\\u{ord(match[0]):04x}", line)


def abbreviated(data: bytes, bytes_max: int) -> str:
    """Return a key or value as one printable line, truncated with "..." at a character boundary."""
    fits = len(data) <= bytes_max
    text, _ = codecs.utf_8_decode(data[:bytes_max], "surrogateescape", fits)
    return printable(text) if fits else f"{printable(text)}..."


def _escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    if 0xDC80 <= code <= 0xDCFF:  # a byte that is not UTF-8, in a file name or an argument
        return f"\\x{code - 0xDC00:02x}"
    return match[0].encode("unicode_escape").decode()


def blanked(text: str) -> str:
    """Return `text` with a space in place of each unprintable character."""
    return "".join(char if char.isprintable() else " " for char in text)


def one_line(text: str) -> str:
    """Return the printable words of `text`, separated by single spaces."""
    return " ".join(blanked(text).split())
