"""Tolerant reading of text files, which may have a byte-order mark, UTF-16 or trailing commas.

The encoding is detected as for JSON: UTF-8, unless the file starts with a byte-order mark or zero bytes.
"""

import codecs
import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import BinaryIO, Final

PIECE_BYTES: Final = 256 * 1024

_TOLERATED: Final = re.compile(
    r'''("""[\s\S]*?"""|\'\'\'[\s\S]*?\'\'\'|"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\#[^\n]*)'''
    r"|[\u00a0\u2007\u202f\u3000]|,(?=\s*[\]}])"
)
"""Matches a string or comment, which is kept; or a no-break space or trailing comma, which is removed."""


class NotText(ValueError):
    """A file is not valid in its encoding. The message is worded to follow "the file is"."""


def decoded(data: bytes, errors: str = "strict") -> str:
    """Return the text of a file. `errors` is the handler for invalid UTF-8. Raises NotText."""
    encoding, errors = _codec(data, errors)
    try:
        return data.decode(encoding, errors)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        problem = f"not UTF-8 text, because of line {line}" if error.encoding == "utf-8" else _explain(error)
        raise NotText(f"{problem}: save it as UTF-8") from None


def decoded_pieces(file: BinaryIO) -> Iterator[str]:
    """Yield the text of a file of any size. Raises NotText or OSError.

    Invalid UTF-8 becomes surrogates, so that the caller can report the line number.
    """
    head = file.read(4)
    pieces = chain([head], iter(partial(file.read, PIECE_BYTES), b""))
    try:
        yield from codecs.iterdecode(pieces, *_codec(head, "surrogateescape"))
    except UnicodeDecodeError as error:
        raise NotText(_explain(error)) from None


def decoded_lines(file: BinaryIO, characters_max: int) -> Iterator[str]:
    """Yield the lines of a file, with line endings. An overlong line is truncated and ends the iteration."""
    parts: list[str] = []
    for piece in decoded_pieces(file):
        *lines, partial_line = piece.split("\n")
        for line in lines:
            yield "".join((*parts, line, "\n"))
            parts.clear()
        parts.append(partial_line)
        if sum(map(len, parts)) > characters_max:
            break
    if any(parts):
        yield "".join(parts)


def _codec(head: bytes, errors: str) -> tuple[str, str]:
    """Return the encoding of a file that begins with `head`, and the error handler for it."""
    encoding = json.detect_encoding(head)
    return encoding, errors if encoding.startswith("utf-8") else "strict"


def _explain(error: UnicodeDecodeError) -> str:
    return f"not valid {error.encoding[:6].upper()}, although it starts out in that encoding"


def parse[T](parser: Callable[[str], T], text: str) -> T:
    """Parse JSON or TOML with `parser`. If that fails, retry without no-break spaces between tokens and
    without trailing commas. Propagates the parser's ValueError."""
    try:
        return parser(text)
    except ValueError:
        cleaned = _TOLERATED.sub(lambda match: match[1] or " ", text)
        if cleaned == text:
            raise
    return parser(cleaned)
