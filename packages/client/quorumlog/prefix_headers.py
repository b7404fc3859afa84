"""HTTP headers, such as `Authorization`, that a relay or a worker sends only to some URLs."""

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import unquote

from ._protocol.headers import check_headers, size_problem
from .http import split_url

type Headers = Mapping[str, Mapping[str, str]]
"""HTTP headers keyed by URL prefix."""

_DOT_SEGMENT: Final = re.compile(r"[/\\]\.\.([/\\;]|$)")


class PrefixHeaders:
    """Maps URL prefixes to HTTP headers, and selects the headers for a URL by longest prefix."""

    def __init__(self, headers: Headers) -> None:
        """Validate the headers. Raises ValueError, whose message omits the values as they may be secret."""
        if not _is_mapping_of(headers, Mapping) or not all(
            _is_mapping_of(fields, str) for fields in headers.values()
        ):
            raise ValueError('the headers must have the form {"https://HOST/PATH": {"NAME": "VALUE"}}')
        for number, (prefix, fields) in enumerate(headers.items(), 1):
            try:
                _validate(prefix, fields)
            except ValueError as error:
                raise ValueError(f"URL prefix {number} in the headers: {error}") from None
        self._by_prefix = {_normalized(prefix): dict(fields) for prefix, fields in headers.items()}

    def headers_for(self, url: str) -> Mapping[str, str]:
        """Return the headers of the longest prefix with the same scheme, host, port and leading segments."""
        target = _normalized(url)
        if _DOT_SEGMENT.search(unquote(target)):  # the server may resolve it to any other path
            return {}
        prefix = max(filter(target.startswith, self._by_prefix), key=len, default=None)
        return {} if prefix is None else self._by_prefix[prefix]


def _is_mapping_of(value: object, kind: type) -> bool:
    return isinstance(value, Mapping) and all(
        isinstance(name, str) and isinstance(item, kind) for name, item in value.items()
    )


def _validate(prefix: str, fields: Mapping[str, str]) -> None:
    try:
        _normalized(prefix)
    except ValueError:
        raise ValueError("it must be an http:// or https:// URL without a password") from None
    if "?" in prefix or "#" in prefix:
        raise ValueError("it must not have a query or a fragment")
    check_headers(fields, "its headers")
    if problem := size_problem(fields, "its headers"):
        raise ValueError(problem)


def _normalized(url: str) -> str:
    """Return a URL with an explicit port, without its query, and with one trailing slash."""
    parts = split_url(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return f"{parts.scheme}://{parts.hostname}:{port}{parts.path.rstrip('/')}/"
