"""A parser for untrusted JSON. All invalid input raises ValueError."""

import json
import re
from typing import Any, Final, NoReturn


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_DECODER: Final = json.JSONDecoder(parse_constant=_reject_constant)
_UNPAIRED_SURROGATE: Final = re.compile(
    r"\\ud(?:[89ab]..(?!\\ud[c-f])|(?<!\\ud[89ab]..\\ud)[c-f])", re.IGNORECASE
)
"""Matches an escaped high or low surrogate that is missing its other half."""


def parse(text: str) -> Any:
    """Parse JSON. Raises ValueError for malformed input, NaN, numbers with thousands of digits, excessive
    nesting and unpaired surrogates."""
    try:
        value = _DECODER.decode(text.removeprefix("\ufeff"))
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    # JSON can escape half a surrogate pair, which neither the store nor a database could accept.
    if ("\\ud" in text or "\\uD" in text) and _UNPAIRED_SURROGATE.search(text.replace("\\\\", "..")):
        raise ValueError(r"it has an unpaired surrogate: a \ud... without its other half")
    return value
