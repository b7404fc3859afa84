"""The headers, such as `Authorization`, that a relay sends to particular HTTP destinations."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from typing import Final, TypeAlias
from urllib.parse import unquote

from ..http import split_url

VARIABLE: Final = "QUORUMLOG_OUTBOX_HEADERS"

Headers: TypeAlias = Mapping[str, Mapping[str, str]]
"""HTTP headers by the URL prefix that gets them."""

_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_VALUE: Final = re.compile(r"[!-~]([ -~]*[!-~])?")
_RESERVED: Final = ("connection", "content-length", "host", "transfer-encoding")
_DOT_SEGMENT: Final = re.compile(r"[/\\]\.\.([/\\;]|$)")
_SECRET_CHARACTERS_MIN: Final = 4
"""Shorter parts of a value are not redacted: they would match everywhere."""


class Credentials:
    """Chooses the headers for a URL, and keeps their values out of error texts."""

    def __init__(self, headers: Headers | None) -> None:
        """None reads them from the environment. Raises ValueError, whose text quotes none of them."""
        given = _from_environment() if headers is None else headers
        if not _is_mapping_of(given, Mapping) or not all(
            _is_mapping_of(each, str) for each in given.values()
        ):
            raise ValueError('the headers must be like {"https://HOST/PATH": {"NAME": "VALUE"}}')
        for number, (prefix, fields) in enumerate(given.items(), 1):
            try:
                _check(prefix, fields)
            except ValueError as error:
                raise ValueError(f"destination {number} of the headers: {error}") from None
        self._by_prefix = {_normalized(prefix): dict(fields) for prefix, fields in given.items()}
        values = [value for fields in given.values() for value in fields.values()]
        words = [word for value in values for word in re.split("[ ;=,]", value)[1:]]  # "Bearer TOKEN"
        secrets = {form for each in values + words for form in (each, json.dumps(each)[1:-1])}
        self._secrets = sorted(
            (each for each in secrets if len(each) >= _SECRET_CHARACTERS_MIN), key=len, reverse=True
        )

    def headers_for(self, url: str) -> Mapping[str, str]:
        """Return the headers of the longest prefix with the same scheme, host, port and leading segments."""
        target = _normalized(url)
        if _DOT_SEGMENT.search(unquote(target)):  # the server may resolve it to any other path
            return {}
        prefix = max(filter(target.startswith, self._by_prefix), key=len, default=None)
        return {} if prefix is None else self._by_prefix[prefix]

    def redact(self, text: str) -> str:
        """Return `text` without the values of headers, which a consumer may quote in an error."""
        for secret in self._secrets:
            text = text.replace(secret, "***")
        return text


def _from_environment() -> Headers:
    try:
        headers: Headers = json.loads(os.environ.get(VARIABLE) or "{}")
    except ValueError:
        raise ValueError(f"{VARIABLE} is not valid JSON") from None
    return headers


def _is_mapping_of(value: object, kind: type) -> bool:
    return isinstance(value, Mapping) and all(
        isinstance(name, str) and isinstance(each, kind) for name, each in value.items()
    )


def _check(prefix: str, fields: Mapping[str, str]) -> None:
    try:
        _normalized(prefix)
    except ValueError:
        raise ValueError("it must be an http:// or https:// URL without a password") from None
    if "?" in prefix or "#" in prefix:
        raise ValueError("it must have no query and no fragment")
    for name, value in fields.items():
        if not _NAME.fullmatch(name) or not _VALUE.fullmatch(value):
            raise ValueError(
                "names and values must be printable ASCII, without spaces or newlines around them"
            )
        if name.lower() in _RESERVED:
            raise ValueError(f"the relay sets {name} itself")


def _normalized(url: str) -> str:
    """Return a URL with an explicit port, without its query, and with one slash at the end."""
    parts = split_url(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return f"{parts.scheme}://{parts.hostname}:{port}{parts.path.rstrip('/')}/"
