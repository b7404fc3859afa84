"""Redaction of credentials from human-readable output: listings, errors, logs and notices.

The library, the coordinator and the CLI share these rules. A credential may be a URL's user info, a query
value or a header value. URL paths are not secret, and neither are gRPC method URLs, whose query only names a
service.

These rules may change, so no stored hash may depend on them. Hashes use `frozen_names.py`.
"""

import html
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final
from urllib.parse import quote, unquote, unquote_plus

from .grpc_calls import method_of

MASK: Final = "***"

_SECRET_NAME: Final = re.compile(
    r"auth(?!or(?!i[sz]))|cookie|credential|jwt|passw|passphrase|pwd|secret|session|signature|token"
    r"|(?<!idempotency.)key(?!word)|(\b|_)(creds?|pass|sig)(\b|_)",
    re.I,
)
"""Matches credential names, but not `author`, `credit` or `passenger`."""
_SECRET_CHARACTERS_MIN: Final = 4
"""The shortest secret to mask. Shorter values would match unrelated text."""
_PUBLIC_NAME: Final = re.compile(r"(\b|_)(?i:id)$|[a-z]I[dD]$|(?i:^(accept|content-|idempotency|trace))")
"""Matches ids and standard headers, whose values a refusal may quote and its caller may parse."""
_OTHER_CHARACTERS_MIN: Final = 16
"""Under any other name, a value counts as a credential if it is token-length, unlike a date or SKU."""

_USER_INFO: Final = re.compile(r"(?<=://)[^/\s]*@")
_WORD: Final = re.compile(r'[^\s"<>`]+')
_PUNCTUATION: Final = ".,:;')]}\\"
_PUBLIC_PARAMETER: Final = "method"
"""The parameter that names the operation of a JSON-RPC call, as a path does."""
_to_json: Final = json.JSONEncoder(ensure_ascii=False).encode


def redact(text: str, secrets: Sequence[str] = ()) -> str:
    """Mask the credentials of all URLs in `text`, and any `secrets` (see `secrets_of`)."""
    for secret in secrets:
        text = text.replace(secret, MASK)
    return _WORD.sub(_redact_word, text) if "?" in text or "@" in text else text


def redact_json(text: str) -> str:
    """Mask URL credentials in a JSON value, and strings in fields with credential-like names. Invalid JSON is
    masked as by `redact`, or entirely if it contains such a field name."""
    try:
        return _redact_value(json.loads(text, parse_int=_Number, parse_float=_Number), is_secret=False)
    except ValueError, RecursionError:
        return MASK if any(map(_SECRET_NAME.search, re.findall(r'"([^"]*)"\s*:', text))) else redact(text)


class _Number(str):
    """A JSON number kept as source text, since a float would round it."""

    __slots__ = ()


def _redact_value(value: object, *, is_secret: bool) -> str:
    if isinstance(value, _Number):
        return value
    if isinstance(value, str):
        return _to_json(MASK if is_secret and value else redact(value))
    if isinstance(value, list):
        return "[" + ", ".join([_redact_value(item, is_secret=is_secret) for item in value]) + "]"
    if isinstance(value, dict):
        fields = []
        for name, member in value.items():
            redacted = _redact_value(member, is_secret=is_secret or bool(_SECRET_NAME.search(name)))
            fields.append(f"{_to_json(redact(name))}: {redacted}")
        return "{" + ", ".join(fields) + "}"
    return _to_json(value)


def redact_url(url: str) -> str:
    """Return a URL with its user info and query values masked."""
    base, mark, query = _USER_INFO.sub(f"{MASK}@", url).partition("?")
    if query and method_of(url):
        return url
    return base + mark + "&".join(map(_redact_parameter, query.split("&"))) if query else base + mark


def secrets_of(headers: Mapping[str, str], urls: Iterable[str]) -> list[str]:
    """Return the credentials of requests, in the forms in which a response may quote them, longest first."""
    forms = {
        form
        for name, value in (*_header_values(headers), *_query_values(urls))
        if _is_credential(name, value)
        for form in (value, json.dumps(value)[1:-1], html.escape(value), quote(value, "", errors="replace"))
    }
    return sorted(forms, key=lambda form: (-len(form), form))


def _is_credential(name: str, value: str) -> bool:
    if _SECRET_NAME.search(name):
        return len(value) >= _SECRET_CHARACTERS_MIN
    return len(value) >= _OTHER_CHARACTERS_MIN and not _PUBLIC_NAME.search(name)


def _redact_word(match: re.Match[str]) -> str:
    word = match[0].rstrip(_PUNCTUATION)
    is_url = "/" in word.partition("?")[0]  # an error page may quote only the path and the query
    return redact_url(word) + match[0][len(word) :] if is_url else match[0]


def _redact_parameter(parameter: str) -> str:
    name, _, value = parameter.partition("=")
    if not value.strip("="):  # a key without a name, perhaps in base64
        return MASK if name else parameter
    return parameter if name == _PUBLIC_PARAMETER else f"{name}={MASK}"


def _header_values(headers: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each value, and its parts after the first, as in "Bearer TOKEN" or "session=ID"."""
    for name, value in headers.items():
        parts = (value.strip(), *value.split()[1:], *re.split(r"[\s;=,]", value.strip())[1:])
        yield from ((name, part) for part in parts)


def _query_values(urls: Iterable[str]) -> Iterator[tuple[str, str]]:
    for url in urls:
        if "?" not in url or method_of(url):
            continue
        for parameter in url.partition("?")[2].split("&"):
            name, _, value = parameter.partition("=")
            if parameter and name != _PUBLIC_PARAMETER:
                value = value if value.strip("=") else parameter
                yield from ((name, form) for form in (value, unquote(value), unquote_plus(value)))
