"""Reads text files as people save them: with a byte-order mark, in UTF-16, or with a comma too many."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO, Final, TypeVar

T = TypeVar("T")

_UTF16_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_PIECE_BYTES: Final = 64 * 1024

_TRIFLE: Final = re.compile(
    r'''("""[\s\S]*?"""|\'\'\'[\s\S]*?\'\'\'|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\#[^\n]*)'''
    r"|[\u00a0\u2007\u202f\u3000]|,(?=\s*[\]}])"
)
"""A string or comment, in which everything counts; or a blank or comma that a parser does not accept."""


def utf8(data: bytes) -> bytes:
    """Return the content of a text file in UTF-8 and without a byte-order mark. Anything else stays as it is,
    valid or not. Raises ValueError if the file begins as UTF-16 and is not."""
    if data.startswith(_UTF16_MARKS):
        try:
            return data.decode("utf-16").encode()
        except UnicodeDecodeError:
            raise ValueError("not valid UTF-16, as which it begins") from None
    return data.removeprefix(codecs.BOM_UTF8)


def decoded(data: bytes) -> str:
    """Return the text of a file that must be valid. Raises ValueError, which says what it is not."""
    data = utf8(data)
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"not UTF-8 text, because of line {line}: save it as UTF-8") from None


def utf8_lines(file: BinaryIO, line_bytes_max: int) -> Iterator[bytes]:
    """Yield the lines of a text file as `utf8` returns them, each with its line end. A longer line than the
    limit is the last one, and is cut. Raises ValueError, OSError."""
    first = file.readline(line_bytes_max + 1)
    if first.startswith(_UTF16_MARKS):
        yield from _lines_of_utf16(first, file, line_bytes_max)
        return
    line = first.removeprefix(codecs.BOM_UTF8)
    while line:
        yield line
        line = b"" if len(line) > line_bytes_max else file.readline(line_bytes_max + 1)


def _lines_of_utf16(first: bytes, file: BinaryIO, line_bytes_max: int) -> Iterator[bytes]:
    decoder = codecs.getincrementaldecoder("utf-16")()
    rest = decoder.decode(first)
    for piece in iter(partial(file.read, _PIECE_BYTES), b""):
        *lines, rest = (rest + decoder.decode(piece)).split("\n")
        for line in lines:
            yield f"{line}\n".encode()
        if len(rest) > line_bytes_max:
            break
    if rest:
        yield rest.encode()


def parse(parser: Callable[[str], T], text: str) -> T:
    """Return what `parser` reads in JSON or TOML. If it refuses `text`, try without no-break spaces between
    words, and without commas before a closing bracket. Raises ValueError as `parser` does."""
    try:
        return parser(text)
    except ValueError:
        tidy = _TRIFLE.sub(lambda found: found[1] or " ", text)
        if tidy == text:
            raise
    return parser(tidy)
