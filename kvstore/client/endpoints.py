"""Parsing of endpoints, the addresses that a client connects to."""

from collections.abc import Iterable

from quorumlog._text.words import plain

DEFAULT_PORT_HINT = 2379
TLS_PREFIX = "https://"
ENDPOINTS_MAX = 64
"""Exceeds the size of any cluster, including learners. It catches a file passed by mistake."""


def check_endpoints(endpoints: Iterable[str], *, prefers_tls: bool = False) -> tuple[str, ...]:
    """Parse every endpoint and drop duplicates. Raises ValueError."""
    parsed = tuple(dict.fromkeys(parse_endpoint(endpoint, prefers_tls=prefers_tls) for endpoint in endpoints))
    if not parsed:
        raise ValueError("no endpoints specified")
    if len(parsed) > ENDPOINTS_MAX:
        raise ValueError(f"too many endpoints: got {len(parsed)}, the maximum is {ENDPOINTS_MAX}")
    return parsed


def parse_endpoint(text: str, *, prefers_tls: bool = False) -> str:
    """Return `text` ("host:port", "[::1]:port" or either after "http://" or "https://") as "host:port", or as
    "https://host:port" for TLS. With `prefers_tls`, an endpoint without a scheme uses TLS.

    Raises ValueError with a message describing the problem. Performs no DNS lookup.
    """
    stripped = plain(text)
    scheme, separator, address = stripped.partition("://")
    scheme = scheme.lower()
    if not separator:
        scheme, address = "https" if prefers_tls else "http", stripped
    elif scheme not in ("http", "https"):
        raise ValueError(f"endpoint {stripped!r}: unknown scheme {scheme!r}, use http://host:port")
    address = address.removesuffix("/")
    host, colon, port = address.rpartition(":")
    if not colon or not host or (":" in host and not (host[0] == "[" and host[-1] == "]")):
        raise ValueError(f"endpoint {stripped!r} is not host:port, e.g. 127.0.0.1:{DEFAULT_PORT_HINT}")
    if any(not character.isprintable() or character in ' /?#@,"' for character in host):
        raise ValueError(f"endpoint {stripped!r}: {host!r} is not a host name")
    if not (port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
        raise ValueError(f"endpoint {stripped!r}: port {port!r} is not a number from 1 to 65535")
    return f"{TLS_PREFIX if scheme == 'https' else ''}{host}:{int(port)}"
