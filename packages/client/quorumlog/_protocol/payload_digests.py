"""Digests of payloads, which distinguish a retry from a reused id (ADR 0048).

Payloads are compared as JSON, excluding anything that may differ in a retry or must never be stored:

    credentials   fields and query parameters with credential-like names, and secrets in a payload's URLs
    timestamps    dates with a time of day, as in ISO 8601 or HTTP, and Unix times from 2017 to 2049
    hosts         the host of a participant's URL

Every byte of a binary payload counts.

Services keep these digests for months and compare them across releases, so the rules must not change.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2s, sha256
from typing import Any, Final
from urllib.parse import parse_qsl

from .errors import BadRequest
from .fields import Fields
from .grpc_calls import method_of
from .payloads import Payload
from .redaction import is_credential_name, is_secret_name, redact_url

PARAMETER: Final = "quorumlog_digest"
"""The query parameter that carries a call's digest."""
FIELD: Final = "payload_digest"
"""The field that holds the digest in requests, records and claims."""
FORMAT: Final = re.compile(r"[0-9a-f]{8}")
PARSED_CHARACTERS_MAX: Final = 32_768
"""The most payload text parsed per saga or message. Parsing it blocks the coordinator for about 1 ms."""

_ONE_TIME_NAME: Final = re.compile(r"(\b|_)(nonce|otp|pin|cv[cv])(\b|_)", re.I)
_ORIGIN: Final = re.compile(r"\Ahttps?://[^/?]*", re.I)
_URL: Final = re.compile(r'://[^\s"]+')
_TIMESTAMP: Final = re.compile(
    r"""([:,\[])(?="?[12]|"[MTWFS])(?:  # a whole value
        ("?)(?:1[5-9]|2[0-4])\d{8}(?:\d{3}){0,3}(?:\.\d+)?\2
      | "(?: \d{4}[-/]\d\d[-/]\d\d[T\ ]\d\d:\d\d | \d{8}T\d{6}
           | (?:Mon|Tue|Wed|Thu|Fri|Sat|Sun),?\ [\w\ ]{5,11}\ \d\d:\d\d )
        [\d:.,+Z-]* (?:\ [+-]?[\d:]{4,5})? (?:\ [A-Z]{3,4})? "
    )(?=[,\]}])""",
    re.X,
)
_to_json: Final = json.JSONEncoder(sort_keys=True, separators=(",", ":"), check_circular=False).encode

_NAMES_MAX: Final = 4_096
_NAME_CHARACTERS_MAX: Final = 64
_included_names: Final[set[str]] = set()
"""A cache of field names that are not excluded. Testing a name takes ten times as long as parsing it."""


def payload_digest(gid: str, calls: Iterable[tuple[str, Payload]]) -> str:
    """Return the digest of a request. Each call is a URL or a function's name, and a payload."""
    parts = [gid, *(text for target, payload in calls for text in (_url_key(target), _body_key(payload)))]
    return blake2s(_to_json(parts).encode(), digest_size=4).hexdigest()


def calls_of_steps(urls: Iterable[str], payloads: Sequence[Payload]) -> Iterator[tuple[str, Payload]]:
    """Yield the calls of a saga or message. Large payloads are hashed whole, with nothing excluded."""
    is_large = sum(map(len, payloads)) > PARSED_CHARACTERS_MAX
    for url, payload in zip(urls, payloads, strict=True):
        if is_large and isinstance(payload, str):
            payload = sha256(payload.encode(errors="surrogatepass")).hexdigest()
        yield method_of(url) or url, payload


def branch_digest(gid: str, payload: Payload) -> str:
    """Return a TCC branch's digest. It omits the URL, since the coordinator never sees a try's URL."""
    return payload_digest(gid, [("", payload)])


def read_given(fields: Fields, name: str) -> str:
    """Return the digest in a field of a request, or "" if it has none. Raises BadRequest."""
    digest = fields.text(name)
    if digest and not FORMAT.fullmatch(digest):
        raise BadRequest(f"{name} must be eight hexadecimal digits")
    return digest


def read_digest(fields: Fields, gid: str, calls: Iterable[tuple[str, Payload]]) -> str:
    """Return the digest supplied with a request, or compute it. Raises BadRequest."""
    digest = read_given(fields, FIELD)
    if digest or "fingerprint" in fields.names:  # only older libraries start a workflow with just that field
        return digest
    return payload_digest(gid, calls)


def is_excluded(name: str) -> bool:
    """Return whether a field or parameter with this name is excluded from digests."""
    return is_credential_name(name) or _ONE_TIME_NAME.search(name) is not None


def _url_key(url: str) -> str:
    path, _, query = _ORIGIN.sub("", url).partition("?")
    if not query:
        return path
    return path + _mask_timestamps(sorted(pair for pair in parse_qsl(query) if not is_excluded(pair[0])))


def _body_key(payload: Payload) -> str:
    if isinstance(payload, bytes):
        return sha256(payload).hexdigest()
    try:
        text = _mask_timestamps(parse_without_credentials(payload))
    except ValueError, RecursionError:  # not JSON, so a credential's extent is unknown
        return "" if is_secret_name(payload) else payload
    return _URL.sub(lambda url: redact_url(url[0]), text) if "?" in text or "@" in text else text


def _strip_credentials(fields: dict[str, Any]) -> dict[str, Any]:
    if _included_names.issuperset(fields):
        return fields
    kept = {name: value for name, value in fields.items() if name in _included_names or not is_excluded(name)}
    _included_names.update([name for name in kept if len(name) <= _NAME_CHARACTERS_MAX])
    if len(_included_names) > _NAMES_MAX:
        _included_names.clear()
    return kept


def _mask_timestamps(value: Any) -> str:
    return _TIMESTAMP.sub(lambda match: f"{match[1]}time", _to_json([value]))


parse_without_credentials: Final = json.JSONDecoder(object_hook=_strip_credentials).decode
