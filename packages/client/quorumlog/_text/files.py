"""Reads text files as people save them: with a byte-order mark, in UTF-16, or with a comma too many.

The encoding is chosen as for JSON: UTF-8, unless the first bytes are a byte-order mark or have zeros.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import BinaryIO, Final, TypeVar

T = TypeVar("T")

PIECE_BYTES: Final = 256 * 1024

_TOLERATED: Final = re.compile(
    r'''("""[\s\S]*?"""|\'\'\'[\s\S]*?\'\'\'|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\#[^\n]*)'''
    r"|[\u00a0\u2007\u202f\u3000]|,(?=\s*[\]}])"
)
"""Matches a string or comment, which is kept; or a no-break space or trailing comma, which is removed."""


class NotText(ValueError):
    """A file is not valid in its encoding. The message completes "the file is"."""


def decoded(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file. `errors` is the handler for invalid UTF-8. Raises NotText."""
    encoding, errors = _codec(data, errors)
    try:
        return data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"not UTF-8 text, because of line {line}" if error.encoding == "utf-8" else _invalid(error)
        raise NotText(f"{problem}: save it as UTF-8") from None


def decoded_pieces(file: BinaryIO) -> Iterator[str]:
    """Yield the text of a file of any size. Raises NotText, OSError.

    Invalid UTF-8 becomes surrogates, so that the caller can name the line.
    """
    head = file.read(4)
    pieces = chain([head], iter(partial(file.read, PIECE_BYTES), b""))
    try:
        yield from codecs.iterdecode(pieces, *_codec(head, "surrogateescape"))
    except UnicodeDecodeError as error:
        raise NotText(_invalid(error)) from None


def decoded_lines(file: BinaryIO, characters_max: int) -> Iterator[str]:
    """Yield the lines of a file, with their line ends. An overlong line is cut, and is the last."""
    parts: list[str] = []
    for piece in decoded_pieces(file):
        *ends, rest = piece.split("\n")
        for end in ends:
            yield "".join((*parts, end, "\n"))
            parts.clear()
        parts.append(rest)
        if sum(map(len, parts)) > characters_max:
            break
    if any(parts):
        yield "".join(parts)


def _codec(head: bytes, errors: str) -> tuple[str, str]:
    """Return the encoding of a file that begins with `head`, and the error handler for it."""
    encoding = json.detect_encoding(head)
    return encoding, errors if encoding.startswith("utf-8") else "strict"


def _invalid(error: UnicodeDecodeError) -> str:
    return f"not valid {error.encoding[:6].upper()}, although it begins like that"


def parse(parser: Callable[[str], T], text: str) -> T:
    """Return what `parser` reads in JSON or TOML. If it refuses `text`, try without no-break spaces between
    words, and without commas before a closing bracket. Raises ValueError as `parser` does."""
    try:
        return parser(text)
    except ValueError:
        tidy = _TOLERATED.sub(lambda found: found[1] or " ", text)
        if tidy == text:
            raise
    return parser(tidy)
