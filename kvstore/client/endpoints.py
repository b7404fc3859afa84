"""Parses endpoints: the addresses to which a client connects."""

from __future__ import annotations

from collections.abc import Iterable

from quorumlog._text.words import plain

DEFAULT_PORT_HINT = 2379
TLS_PREFIX = "https://"
ENDPOINTS_MAX = 64
"""More than the voters and learners of any cluster. It catches a file that was given by mistake."""


def check_endpoints(endpoints: Iterable[str], *, prefers_tls: bool = False) -> tuple[str, ...]:
    """Parse every endpoint, and drop duplicates. Raises ValueError."""
    found = tuple(dict.fromkeys(parse_endpoint(endpoint, prefers_tls=prefers_tls) for endpoint in endpoints))
    if not found:
        raise ValueError("no endpoint is given")
    if len(found) > ENDPOINTS_MAX:
        raise ValueError(f"{len(found)} endpoints are given; at most {ENDPOINTS_MAX} make sense")
    return found


def parse_endpoint(text: str, *, prefers_tls: bool = False) -> str:
    """Return `text` ("host:port", "[::1]:port" or either after "http://" or "https://") as "host:port", or as
    "https://host:port" for TLS. With `prefers_tls`, an endpoint without a scheme uses TLS.

    Raises ValueError with a sentence that says what is wrong. No DNS lookup is made here.
    """
    stripped = plain(text)
    scheme, separator, rest = stripped.partition("://")
    scheme = scheme.lower()
    if not separator:
        scheme, rest = "https" if prefers_tls else "http", stripped
    elif scheme not in ("http", "https"):
        raise ValueError(f"endpoint {stripped!r}: unknown scheme {scheme!r}, use http://host:port")
    rest = rest.removesuffix("/")
    host, colon, port = rest.rpartition(":")
    if not colon or not host or (":" in host and not (host[0] == "[" and host[-1] == "]")):
        raise ValueError(f"endpoint {stripped!r} is not host:port, e.g. 127.0.0.1:{DEFAULT_PORT_HINT}")
    if any(not character.isprintable() or character in ' /?#@,"' for character in host):
        raise ValueError(f"endpoint {stripped!r}: {host!r} is not a host name")
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
        raise ValueError(f"endpoint {stripped!r}: port {port!r} is not a number from 1 to 65535")
    return f"{TLS_PREFIX if scheme == 'https' else ''}{host}:{int(port)}"
