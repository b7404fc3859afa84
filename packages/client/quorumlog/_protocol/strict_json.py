"""Parses untrusted JSON. Every kind of invalid input raises ValueError."""

from __future__ import annotations

import json
from typing import Any, Final, NoReturn


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


_DECODER: Final = json.JSONDecoder(parse_constant=_refuse_constant)


def parse(text: str) -> Any:
    """Return the value of a JSON text. Raises ValueError, also for NaN, numbers with thousands of digits,
    values that are nested too deeply, and unpaired surrogates."""
    try:
        value = _DECODER.decode(text.removeprefix("\ufeff"))
        if "\\ud" in text or "\\uD" in text:
            # JSON can escape half a surrogate pair, which neither the store nor a database could accept.
            json.dumps(value, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except UnicodeEncodeError:
        raise ValueError(r"it has an unpaired surrogate: a \ud... without its other half") from None
    return value
