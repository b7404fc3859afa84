"""Digests of payloads, which distinguish a retry from a reused id (ADR 0048).

Payloads are compared as JSON, excluding these parts:

    credentials   fields and query parameters named in `frozen_names.py`, and secrets in a payload's URLs
    timestamps    dates with a time of day, as in ISO 8601 or HTTP, and Unix times from 2017 to 2049
    hosts         the host of a participant's URL

Every byte of a binary payload counts. The timestamps have a digest of their own, the *times*, which tells one
month's bill from the next. It is separate so that barrier rows without it still match their retries.

Services keep these digests for months and compare them across releases, so the rules must not change.
"""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2s, sha256
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl

from .errors import BadRequest
from .fields import Fields
from .frozen_names import is_credential_name, is_one_time_name, is_secret_name
from .grpc_calls import method_of
from .payloads import Payload

PARAMETER: Final = "quorumlog_digest"
"""The query parameter that carries a call's digest."""
FIELD: Final = "payload_digest"
"""The field that holds the digest in requests, records and claims."""
TIMES_FIELD: Final = "payload_times"
"""The same for the digest of the timestamps."""
FORMAT: Final = re.compile(r"[0-9a-f]{8}")
PARSED_CHARACTERS_MAX: Final = 32_768
"""The most payload text parsed per saga or message. Parsing it blocks the coordinator for about 1 ms."""

_ORIGIN: Final = re.compile(r"\Ahttps?://[^/?]*", re.I)
_URL: Final = re.compile(r'://[^\s"]+')
_USER_INFO: Final = re.compile(r"(?<=://)[^/\s]*@")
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


class Digests(NamedTuple):
    payload: str
    times: str
    """The digest of the timestamps that `payload` leaves out, or "" if there are none."""


def digests_of(gid: str, calls: Iterable[tuple[str, Payload]]) -> Digests:
    """Return the digests of a request. Each call is a URL or a function's name, and a payload."""
    parts, times = [gid], list[str]()
    for target, payload in calls:
        parts += _url_key(target, times), _body_key(payload, times)
    return Digests(_hash(parts), _hash([gid, *times]) if times else "")


def calls_of_steps(urls: Iterable[str], payloads: Sequence[Payload]) -> Iterator[tuple[str, Payload]]:
    """Yield the calls of a saga or message. Large payloads are hashed whole, with nothing excluded."""
    is_large = sum(map(len, payloads)) > PARSED_CHARACTERS_MAX
    for url, payload in zip(urls, payloads, strict=True):
        if is_large and isinstance(payload, str):
            payload = sha256(payload.encode(errors="surrogatepass")).hexdigest()
        yield method_of(url) or url, payload


def branch_digests(gid: str, payload: Payload) -> Digests:
    """Return a TCC branch's digests. They omit the URL, since the coordinator never sees a try's URL."""
    return digests_of(gid, [("", payload)])


def read_given(fields: Fields, name: str) -> str:
    """Return the digest in a field of a request, or "" if it has none. Raises BadRequest."""
    digest = fields.text(name)
    if digest and not FORMAT.fullmatch(digest):
        raise BadRequest(f"{name} must be eight hexadecimal digits")
    return digest


def read_digests(fields: Fields, gid: str, calls: Iterable[tuple[str, Payload]]) -> Digests:
    """Return the digests supplied with a request, or compute them. Raises BadRequest."""
    digest = read_given(fields, FIELD)
    if digest or "fingerprint" in fields.names:  # only older libraries start a workflow with just that field
        return Digests(digest, read_given(fields, TIMES_FIELD))
    return digests_of(gid, calls)


def is_excluded(name: str) -> bool:
    """Return whether a field or parameter with this name is excluded from digests."""
    return is_credential_name(name) or is_one_time_name(name)


def _hash(parts: list[str]) -> str:
    return blake2s(_to_json(parts).encode(), digest_size=4).hexdigest()


def _url_key(url: str, times: list[str]) -> str:
    path, _, query = _ORIGIN.sub("", url).partition("?")
    if not query:
        return path
    return path + _mask_timestamps(
        sorted(pair for pair in parse_qsl(query) if not is_excluded(pair[0])), times
    )


def _body_key(payload: Payload, times: list[str]) -> str:
    if isinstance(payload, bytes):
        return sha256(payload).hexdigest()
    try:
        text = _mask_timestamps(parse_without_credentials(payload), times)
    except ValueError, RecursionError:  # not JSON, so a credential's extent is unknown
        return "" if is_secret_name(payload) else payload
    return _URL.sub(_mask_url, text) if "?" in text or "@" in text else text


def _mask_url(url: re.Match[str]) -> str:
    """Mask a URL's user info and query values. Unlike `redact_url`, this must never change."""
    base, mark, query = _USER_INFO.sub("***@", url[0]).partition("?")
    return base + mark + "&".join(map(_mask_parameter, query.split("&")))


def _mask_parameter(parameter: str) -> str:
    name, _, value = parameter.partition("=")
    if not value.strip("="):  # a key without a name, perhaps in base64
        return "***" if name else parameter
    return parameter if name == "method" else f"{name}=***"


def _strip_credentials(fields: dict[str, Any]) -> dict[str, Any]:
    if _included_names.issuperset(fields):
        return fields
    kept = {name: value for name, value in fields.items() if name in _included_names or not is_excluded(name)}
    _included_names.update([name for name in kept if len(name) <= _NAME_CHARACTERS_MAX])
    if len(_included_names) > _NAMES_MAX:
        _included_names.clear()
    return kept


def _mask_timestamps(value: Any, times: list[str]) -> str:
    """Return `value` as JSON without its timestamps, and append those to `times`."""

    def mask(match: re.Match[str]) -> str:
        times.append(match[0][1:])
        return f"{match[1]}time"

    return _TIMESTAMP.sub(mask, _to_json([value]))


parse_without_credentials: Final = json.JSONDecoder(object_hook=_strip_credentials).decode
