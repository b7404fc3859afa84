"""Parses URL query parameters. An invalid value raises a BadRequest that names the parameter."""

import re
from collections.abc import Collection, Mapping
from math import ceil
from typing import Final
from urllib.parse import parse_qs

from coordinator.api.messages import Request
from coordinator.errors import BadRequest
from quorumlog._text.durations import duration_s
from quorumlog._text.times import time
from quorumlog._text.words import plain

_UNIX_SECONDS: Final = re.compile(r"(?!(?:19|20)([0-9]{2}){1,3}$)[0-9]{1,11}(\.[0-9]{1,9})?")
"""Matches Unix time in seconds, but not 2026, 202601 or 20260131. Those are meant as dates, and would fall in
1970 if read as seconds."""


class Params:
    """A request's query parameters. Empty values count as missing, because HTML forms send their empty
    fields."""

    __slots__ = ("_values",)

    def __init__(self, request: Request, known: Collection[str] | None = None) -> None:
        """If `known` is given, reject other parameters, since a misspelt filter would match everything."""
        self._values = parse_qs(request.query, keep_blank_values=True)
        for name in self._values:
            if known is not None and name not in known:
                raise BadRequest(f"there is no parameter {name!r} here; use {', '.join(known)}")

    def text(self, name: str) -> str:
        return self._values.get(name, [""])[0]

    def texts(self, name: str) -> tuple[str, ...]:
        return tuple(value for value in self._values.get(name, ()) if value)

    def choice[T](self, name: str, choices: Mapping[str, T]) -> T:
        """Return the value that `choices` maps the parameter to. The key "" is the default."""
        text = self.text(name)
        text = plain(text).lower() or text  # a blank must not select the default
        if text not in choices:
            raise BadRequest(f"{name} must be one of {', '.join(filter(None, choices))}")
        return choices[text]

    def flag(self, name: str) -> bool:
        return self.choice(name, {"": False, "false": False, "true": True})

    def number(self, name: str, default: int, *, smallest: int = 0, largest: int) -> int:
        text = self.text(name)
        if not text:
            return default
        if not (text.isascii() and text.isdigit() and len(text) < 16 and smallest <= int(text) <= largest):
            raise BadRequest(f"{name} must be a whole number from {smallest} to {largest}")
        return int(text)

    def limit(self, default: int, largest: int) -> int:
        return self.number("limit", default, smallest=1, largest=largest)

    def duration_s(self, name: str) -> int:
        try:
            return ceil(duration_s(self.text(name) or "0", plain_s=1.0))
        except ValueError:
            raise BadRequest(f"{name} must be a duration like 90s, 5m, 1h or 2d") from None

    def time_unix_ms(self, name: str) -> int:
        """Return a time; 0 if the parameter is missing."""
        if not self.text(name):
            return 0
        text = plain(self.text(name)).upper()
        if _UNIX_SECONDS.fullmatch(text):
            return round(float(text) * 1000)
        try:
            # An unescaped plus sign arrives as a space.
            found = time(text.replace(" ", "+") if "T" in text else text)
        except ValueError:
            found = None
        if found is None or found.tzinfo is None:
            raise BadRequest(f"{name} must be a time like 2026-01-31T18:30:00Z, or Unix time in seconds")
        return round(found.timestamp() * 1000)
