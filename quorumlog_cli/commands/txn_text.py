"""The text form of a transaction, as etcdctl reads it.

    mod("k1") > "0"             comparisons, one per line; all must hold
                                an empty line
    put k1 "new value"          operations if they hold
    get --prefix k
                                an empty line
    get k1                      operations if not

Spaces, including no-break spaces, separate words. Double quotes keep spaces and allow the escapes \\" \\\\
\\n \\r \\t and \\xHH; single quotes keep everything verbatim. A comma after the last quote of a comparison
or a put is ignored.

Quotes enclose a whole word, or the value of `--option=`. A JSON object or array keeps its quotes, as in
etcdctl. Any other quote is refused, since etcdctl would keep it and a shell would remove it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from quorumlog._text.autocorrect import intended_quoting
from quorumlog._text.files import decoded
from quorumlog_cli.commands import kv
from quorumlog_cli.console.arguments import OperationParser, to_bytes
from quorumlog_cli.console.exits import UsageError

if TYPE_CHECKING:
    from kvstore.client import Compare, Operation, Txn

BLOCK_NAMES: Final = ("comparisons", "operations on success", "operations on failure")

_BLANKS: Final = " \t\u00a0\u2007\u202f\u3000"
_SHOWN_CHARS: Final = 80
_TARGETS: Final = {
    "ver": "VERSION",
    "version": "VERSION",
    "c": "CREATE",
    "create": "CREATE",
    "m": "MOD",
    "mod": "MOD",
    "val": "VALUE",
    "value": "VALUE",
    "lease": "LEASE",
}
_TARGET = re.compile(r"\s*([A-Za-z]+)\s*\(\s*")
_OPERATOR = re.compile(r"\s*\)\s*(==|!=|=|<|>)\s*")
_OPTION = re.compile(r"--[a-z][a-z-]*=(?=[\"'])")
_LAST_COMMA = re.compile(r"(?<=[\"']),$")
_ESCAPE = re.compile(r"\\(?:x([0-9A-Fa-f]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {'"': '"', "\\": "\\", "n": "\n", "r": "\r", "t": "\t"}


def parse_text(data: bytes, *, is_hex: bool) -> Txn:
    """Parse the three blocks. Raises UsageError, which names the line."""
    try:
        text = os.fsdecode(decoded(data, "surrogateescape").encode(errors="surrogateescape"))
    except ValueError as error:
        raise UsageError(f"the text is {error}") from None
    blocks: list[list[str]] = [[]]
    for number, line in enumerate(text.split("\n"), start=1):
        line = line.strip(_BLANKS + "\r")
        if line and len(blocks) > len(BLOCK_NAMES):
            raise UsageError(f"line {number}: text after the third block (an empty line ends each)")
        if line:
            blocks[-1].append(line)
        elif len(blocks) <= len(BLOCK_NAMES):
            blocks.append([])
    blocks += [[]] * len(BLOCK_NAMES)
    return parse_blocks(blocks[0], blocks[1], blocks[2], is_hex=is_hex)


def parse_blocks(
    compare: Sequence[str], success: Sequence[str], failure: Sequence[str], *, is_hex: bool
) -> Txn:
    """Parse the lines of each block. Raises UsageError."""
    from kvstore.client import Txn

    return Txn(
        tuple(parse_compare(line, is_hex=is_hex) for line in compare),
        tuple(parse_operation(line, is_hex=is_hex) for line in success),
        tuple(parse_operation(line, is_hex=is_hex) for line in failure),
    )


def parse_compare(line: str, *, is_hex: bool = False) -> Compare:
    """Parse e.g. `mod("k") = "0"`. Raises UsageError."""
    from kvstore.client import Compare

    def fail(reason: str) -> UsageError:
        return UsageError(f'comparison {line!r}: {reason}; use e.g. mod("key") = "0"')

    line = _LAST_COMMA.sub("", line)
    target_match = _TARGET.match(line)
    if target_match is None:
        raise fail("it does not begin with version(, create(, mod(, value( or lease(")
    target = _TARGETS.get(target_match[1].lower())
    if target is None:
        raise fail(f"{target_match[1]!r} is not one of version, create, mod, value, lease")
    key_text, end = _scan_word(line, target_match.end(), stop=_BLANKS + ")")
    operator_match = _OPERATOR.match(line, end)
    if operator_match is None:
        raise fail("expected a closing parenthesis and one of = != < > after the key")
    operand_text, end = _scan_word(line, operator_match.end())
    if end == operator_match.end() or line[end:].strip():
        raise fail("expected one value after the operator")
    key = to_bytes(key_text, is_hex=is_hex)
    if not key:
        raise fail("the key is empty")
    operator = "=" if operator_match[1] == "==" else operator_match[1]
    operand: int | bytes
    if target == "VALUE":
        operand = to_bytes(operand_text, is_hex=is_hex)
    else:
        try:
            operand = int(operand_text.removesuffix(","), 16 if target == "LEASE" else 10)
        except ValueError:
            raise fail(f"{operand_text!r} is not a number") from None
    try:
        return Compare(target, key, operator, operand)  # type: ignore[arg-type]
    except ValueError as error:
        raise fail(str(error)) from None


def parse_operation(line: str, *, is_hex: bool = False) -> Operation:
    """Parse e.g. `put k "v"`, `get --prefix k`, `del k`. Raises UsageError."""
    words = split_words(_LAST_COMMA.sub("", line) if line.lstrip().lower().startswith("put") else line)
    name = words[0].lower() if words else ""
    parser = OperationParser(prog=name, add_help=False)
    try:
        if name == "put":
            kv.define_put(parser)
            args = parser.parse_args(words[1:])
            if args.value is None and not args.ignore_value:
                raise UsageError("the value is missing")
            value = to_bytes(args.value or "", is_hex=is_hex)
            return kv.put_operation(args, value, is_hex=is_hex)
        if name == "get":
            kv.define_get(parser)
            return kv.get_operation(parser.parse_args(words[1:]), is_hex=is_hex)
        if name == "del":
            kv.define_delete(parser)
            return kv.delete_operation(parser.parse_args(words[1:]), is_hex=is_hex)
        raise UsageError(f"{name!r} is not one of put, get, del")
    except UsageError as error:
        raise UsageError(f"operation {line!r}: {error}") from None


def split_words(line: str) -> list[str]:
    """Split at spaces outside quotes. Raises UsageError for an unclosed or misplaced quote."""
    words: list[str] = []
    position = 0
    while True:
        while position < len(line) and line[position] in _BLANKS:
            position += 1
        if position == len(line):
            return words
        option = None if "--" in words else _OPTION.match(line, position)
        word, position = _scan_word(line, option.end() if option else position)
        words.append(option[0] + word if option else word)


def _scan_word(line: str, start: int, stop: str = _BLANKS) -> tuple[str, int]:
    """Return the word at `start` without its quotes, and the position of its end. Raises UsageError."""
    suggestion = intended_quoting(line[start : start + _SHOWN_CHARS])
    if suggestion is not None:
        typed = line[start]
        raise UsageError(
            f"{line!r}: {typed} is a typographic quote: did you mean {suggestion}? If {typed} belongs to the "
            "text, enclose the text in straight quotes"
        )
    if not line.startswith(('"', "'"), start):
        end = next((index for index in range(start, len(line)) if line[index] in stop), len(line))
        word = line[start:end]
        if ('"' in word or "'" in word) and not _is_json(word):
            raise _quote_inside_word(line)
        return word, end
    end = _closing_quote(line, start) + 1
    if line[end : end + 1] not in stop:
        raise _quote_inside_word(line)
    word = line[start + 1 : end - 1]
    return _unescape(word) if line[start] == '"' else word, end


def _is_json(word: str) -> bool:
    try:
        json.loads(word, parse_int=str)
    except ValueError, RecursionError:
        return False
    return True


def _quote_inside_word(line: str) -> UsageError:
    return UsageError(
        f"{line!r}: there is a quote inside a word. Enclose the whole word in quotes, as in "
        """'{"a": "b"}' or "it's", and put a space after it"""
    )


def _closing_quote(line: str, start: int) -> int:
    quote, position = line[start], start + 1
    while position < len(line) and line[position] != quote:
        position += 2 if line[position] == "\\" and quote == '"' else 1
    if position >= len(line):
        raise _not_closed(line)
    return position


def _not_closed(line: str) -> UsageError:
    suggestion = intended_quoting(line[-1])
    hint = f": {line[-1]} is a typographic quote, which cannot close it" if suggestion else ""
    return UsageError(f"{line!r}: a quote is not closed{hint}")


def _unescape(text: str) -> str:
    """Resolve the escapes. \\xHH stands for one byte, valid UTF-8 or not."""

    def replace(match: re.Match[str]) -> bytes:
        if match[1]:
            return bytes([int(match[1], 16)])
        if match[2] not in _ESCAPED:
            raise UsageError(f'unknown escape \\{match[2]} (known: \\" \\\\ \\n \\r \\t \\xHH)')
        return _ESCAPED[match[2]].encode()

    parts: list[bytes] = []
    position = 0
    for match in _ESCAPE.finditer(text):
        parts += [os.fsencode(text[position : match.start()]), replace(match)]
        position = match.end()
    parts.append(os.fsencode(text[position:]))
    return os.fsdecode(b"".join(parts))
