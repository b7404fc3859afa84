"""Reads JSON of any size in bounded memory, and tracks the current line.

The caller walks through objects and arrays, and only one string is held at a time. The parser tolerates
hand-edited files: UTF-8 or UTF-16, any line endings, no-break spaces, a comma before a closing bracket,
comments that begin with # or //, and the fences of a Markdown code block.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, BinaryIO, Final, cast

from quorumlog._text.autocorrect import intended_quoting
from quorumlog._text.files import NotText, decoded_pieces

STRING_CHARACTERS_MAX: Final = 128 * 1024 * 1024
"""Enough for the largest configurable value size, 60 MiB, in base64 or with escapes."""

_DEPTH_MAX: Final = 16
"""The formats nest three levels deep. Without a limit, a file of brackets would overflow the stack."""

_LOOKAHEAD_CHARACTERS: Final = 64
"""Longer than any number, literal or escape, so that none is split at the end of the buffer."""

_BLANKS: Final = re.compile("[ \t\r\n\u00a0\u2007\u202f\u3000\ufeff]*")
_REST_OF_LINE: Final = re.compile(r"[^\r\n]*")
_LITERAL: Final = re.compile(r"true|false|null|-?[0-9]{1,30}(\.[0-9]{1,20})?([eE][-+]?[0-9]{1,3})?")
_DECODER: Final = json.JSONDecoder()


class InvalidFile(Exception):
    """A file cannot be imported. The message names the line, and never shows a value."""


class JsonStream:
    """A position in a sequence of JSON values. Methods raise InvalidFile and OSError."""

    def __init__(self, file: BinaryIO) -> None:
        self._chunks = _decode_chunks(file)
        self._text = ""
        self._offset = 0
        self._line_start = 0
        """The index in `_text` at which the current line begins. Negative if that part was dropped."""
        self._is_after_cr = False
        self.line = 1

    def position(self) -> tuple[int, int]:
        """Return the current line and column."""
        return self.line, self._offset - self._line_start + 1

    def error(self, reason: str, position: tuple[int, int] | None = None) -> InvalidFile:
        line, column = position or self.position()
        return InvalidFile(f"line {line}, column {column}: {reason}")

    def peek(self) -> str:
        """Skip whitespace and comments, and return the next character; "" at the end of the file."""
        is_comment = False
        while self._look_ahead():
            character = self._text[self._offset]
            if not is_comment and "!" <= character <= "~" and character not in "#/`":
                self._is_after_cr = False
                return character
            if is_comment or self._text.startswith(("#", "//", "```"), self._offset):
                self._is_after_cr = False
                self._offset = _match_end(_REST_OF_LINE, self._text, self._offset)
                is_comment = self._offset == len(self._text)
            elif not self._skip_blanks():
                return character
        return ""

    def take(self, character: str) -> bool:
        """Skip `character` if it comes next, and return whether it did."""
        if self.peek() != character:
            return False
        self._offset += 1
        return True

    def fields(self) -> Iterator[str]:
        """Yield the names of an object's fields. The caller reads the value of each."""
        for _ in self._elements("{", "}"):
            if self.peek() != '"':
                raise self.expected("the name of a field in double quotes")
            name = self._string()
            if not self.take(":"):
                raise self.expected("':'")
            yield name

    def items(self) -> Iterator[None]:
        """Yield before each item of an array. The caller reads the item."""
        return self._elements("[", "]")

    def scalar(self) -> Any:
        """Read a string, a number, true, false or null."""
        if self.peek() == '"':
            return self._string()
        match = _LITERAL.match(self._text, self._offset)
        if match is None:
            raise self.expected("a string in double quotes, or a number")
        self._offset = match.end()
        return json.loads(match[0])

    def skip(self, depth: int = 0) -> None:
        """Read any value, and drop it."""
        if depth > _DEPTH_MAX:
            raise self.error("the JSON is nested too deeply")
        first = self.peek()
        if first not in ("{", "["):
            self.scalar()
            return
        for _ in self.fields() if first == "{" else self.items():
            self.skip(depth + 1)

    def expected(self, what: str) -> InvalidFile:
        character = self.peek()
        if not character:
            return self.error(f"the file is truncated: expected {what}")
        hint = f", but {character} is a typographic quote" if intended_quoting(character) else ""
        return self.error(f"expected {what}{hint}")

    def _elements(self, opening: str, closing: str) -> Iterator[None]:
        if not self.take(opening):
            raise self.expected(f"'{opening}'")
        while not self.take(closing):
            yield
            line, position = self.line, self.position()
            if not self.take(",") and self.peek() != closing:
                if self.line > line and self.peek():  # the mistake is at the end of the earlier line
                    raise self.error(f"expected ',' or '{closing}'", position)
                raise self.expected(f"',' or '{closing}'")

    def _string(self) -> str:
        while True:
            try:
                text, self._offset = _DECODER.raw_decode(self._text, self._offset)
                return cast(str, text)
            except json.JSONDecodeError as error:
                is_truncated = error.msg.startswith("Unterminated")
                buffered = len(self._text) - self._offset
                may_continue = is_truncated or error.pos > len(self._text) - _LOOKAHEAD_CHARACTERS
                if may_continue and buffered > STRING_CHARACTERS_MAX:
                    raise self.error("this string is longer than any key or value can be") from None
                if may_continue and self._fill(min(2 * buffered, STRING_CHARACTERS_MAX + 1)):
                    continue
                if is_truncated:
                    raise self.error("the file is truncated: it ends within this string") from None
                self._offset = error.pos
                raise self.error(_describe_string_error(error.msg, self._text[error.pos])) from None

    def _skip_blanks(self) -> bool:
        """Skip buffered whitespace, counting lines. Return whether there was any."""
        start, self._offset = self._offset, _match_end(_BLANKS, self._text, self._offset)
        blanks = self._text[start : self._offset]
        self.line += blanks.count("\n") + blanks.count("\r") - blanks.count("\r\n")
        self.line -= self._is_after_cr and blanks.startswith("\n")  # CRLF split across reads
        self._is_after_cr = blanks.endswith("\r")
        if (last := max(blanks.rfind("\n"), blanks.rfind("\r"))) >= 0:
            self._line_start = start + last + 1
        return bool(blanks)

    def _look_ahead(self) -> bool:
        """Refill the lookahead buffer, and return whether any text is left."""
        if len(self._text) - self._offset < _LOOKAHEAD_CHARACTERS:
            self._fill(_LOOKAHEAD_CHARACTERS)
        return self._offset < len(self._text)

    def _fill(self, characters: int) -> bool:
        """Read until the buffer has this many unread characters. Return False if the file had no more."""
        pieces = [self._text[self._offset :]]
        buffered = len(pieces[0])
        for piece in self._chunks:
            pieces.append(piece)
            if (buffered := buffered + len(piece)) >= characters:
                break
        if len(pieces) == 1:
            return False
        self._text, self._offset, self._line_start = "".join(pieces), 0, self._line_start - self._offset
        return True


def _match_end(pattern: re.Pattern[str], text: str, start: int) -> int:
    match = pattern.match(text, start)
    return match.end() if match else start


def _describe_string_error(message: str, character: str) -> str:
    if not message.startswith("Invalid control"):
        return "invalid escape; write a backslash as \\\\"
    if character in "\r\n":
        return 'the string is not closed by "; write a line break as \\n'
    return f"write this control character as {json.dumps(character)[1:-1]}"


def _decode_chunks(file: BinaryIO) -> Iterator[str]:
    try:
        yield from decoded_pieces(file)
    except NotText as error:
        raise InvalidFile(f"it is {error}") from None
