"""Encodes commands as JSON, and decodes them with a limit on their nesting depth."""

import json
import re
from typing import Any, Final

type CommandData = bytes | list[Any] | tuple[Any, ...] | dict[str, Any]
"""A command to propose. Anything but bytes is encoded as JSON."""

COMMAND_DEPTH_MAX: Final = 100
"""Maximum nesting depth of a command. Python's own limit depends on the call stack, so one member could apply
a command that another cannot decode."""

_TOO_DEEP: Final = f"the command is nested deeper than {COMMAND_DEPTH_MAX} levels"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"))
_STRING_OR_BRACKET: Final = re.compile(rb'"(?:[^"\\]|\\.)*"|[][{}]', re.DOTALL)


def encode_command(command: object) -> bytes:
    """Encode a command for the log: bytes as they are, a list or a dict as JSON. Raises TypeError,
    ValueError."""
    if isinstance(command, bytes | bytearray | memoryview):
        return bytes(command)
    if not isinstance(command, list | tuple | dict):
        raise TypeError(f"a command is bytes, a list or a dict, not {type(command).__name__}")
    try:
        data = _ENCODER.encode(command).encode()
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if _is_too_deep(data):
        raise ValueError(_TOO_DEEP)
    if b"{" in data:
        _check_keys(command)
    return data


def _check_keys(container: list[Any] | tuple[Any, ...] | dict[Any, Any]) -> None:
    """Raise TypeError for a key that JSON would turn into a string."""
    if isinstance(container, dict):
        for key in container:
            if not isinstance(key, str):
                raise TypeError(
                    f"a command is JSON, so its keys must be str, not {type(key).__name__}. It was not "
                    "proposed. What to do: convert the keys, or pass a list of pairs"
                )
    for item in container.values() if isinstance(container, dict) else container:
        if isinstance(item, (dict, list, tuple)):
            _check_keys(item)


def decode_command(data: bytes) -> Any:
    """Decode a command. Raises ValueError deterministically: at all members, or at none."""
    if _is_too_deep(data):
        raise ValueError(_TOO_DEEP)
    try:
        # Accept only UTF-8. `json` also accepts UTF-16, whose quotes would defeat the depth check. Avoid the
        # utf-8-sig codec: it is imported on first use, which needs a file descriptor.
        return json.loads(data.decode().removeprefix("\ufeff"))
    except ValueError:
        raise ValueError("the command is not JSON") from None


def _is_too_deep(data: bytes) -> bool:
    if len(data) <= COMMAND_DEPTH_MAX or data.count(b"[") + data.count(b"{") <= COMMAND_DEPTH_MAX:
        return False
    depth = 0
    for token in _STRING_OR_BRACKET.findall(data):
        if token in b"[{":
            depth += 1
            if depth > COMMAND_DEPTH_MAX:
                return True
        elif token in b"]}":
            depth -= 1
    return False
