"""Parses and normalizes the URLs of participants, so that another spelling of a host cannot bypass a rule."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import quote

Address: TypeAlias = IPv4Address | IPv6Address

_URL: Final = re.compile(
    r"(?P<scheme>https?)://(?P<authority>[^/?#]*)(?P<path>[^?#]*)(?P<query>\?[^#]*)?", re.I
)
_PORT: Final = re.compile(r":([0-9]{1,5})?$")
_NAME: Final = re.compile(r"(?=.{1,253}$)[a-z0-9_]([a-z0-9_-]{0,62})(\.[a-z0-9_][a-z0-9_-]{0,62})*", re.ASCII)
_NUMBER: Final = re.compile(r"(.*\.)?([0-9][0-9-]*|0x[0-9a-f]*)")
"""Some resolvers treat a name whose last label is numeric as an address. It is never a name in DNS."""
DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_VISIBLE_ASCII: Final = "".join(map(chr, range(0x21, 0x7F)))

SERVICE_SUFFIX: Final = ".quorumlog.alt"
"""Follows the name of a service that is registered in the store. DNS never has names that end in .alt
(RFC 9476)."""


class Origin(NamedTuple):
    """The key of the connection pool: only requests to the same origin share a connection."""

    host: str
    port: int
    is_tls: bool


@dataclass(frozen=True, slots=True)
class Target:
    """The parts of a URL."""

    scheme: str
    host: str
    """A name in lower case, or an address as `ipaddress` writes it."""
    port: int
    address: Address | None
    """None if the host is a name."""
    url: str
    """The normalized URL. Path and query are unchanged, except that characters that HTTP does not
    allow are percent-encoded."""
    query: str
    path: str
    """Path and query, as they appear in the request line."""
    authority: str
    """The `Host` of a request: the port is missing if it is the default."""
    origin: Origin
    service: str | None
    """The name of the registered service that the host stands for; None if it is an ordinary host."""

    def at(self, address: str) -> Target:
        """Return this target with its host and port replaced by `address`. Raises ValueError."""
        return parse_url(f"{self.scheme}://{address}{self.path}")


def host_and_port(host: str, port: int) -> str:
    """Return HOST:PORT as URLs write it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@lru_cache(maxsize=4096)
def parse_url(url: str) -> Target:
    """Parse a URL. Raises ValueError if no participant can be called at it."""
    if any(character < " " or character == "\x7f" for character in url):
        raise ValueError("the url has a line break or another control character")
    found = _URL.match(url)
    if found is None:
        raise ValueError("the url does not begin with http:// or https://")
    scheme = found["scheme"].lower()
    port = _PORT.search(found["authority"])
    is_password_cut = "@" in url and not port and ":" in found["authority"].rpartition("]")[2]  # by / ? or #
    if "@" in found["authority"] or is_password_cut:
        raise ValueError("the url has a user name before its host. Send credentials in branch_headers")
    host = parse_host(found["authority"][: port.start()] if port else found["authority"])
    number = int(port[1]) if port and port[1] else DEFAULT_PORTS[scheme]
    if not 0 < number < 65536:
        raise ValueError(f"there is no port {number}")
    query = quote((found["query"] or "")[1:], safe=_VISIBLE_ASCII)
    path = quote(found["path"] or "/", safe=_VISIBLE_ASCII) + ("?" if query else "") + query
    there = host_and_port(host, number)
    return Target(
        scheme=scheme,
        host=host,
        port=number,
        address=parse_address(host),
        url=f"{scheme}://{there}{path}",
        query=query,
        path=path,
        authority=there.removesuffix(f":{DEFAULT_PORTS[scheme]}"),
        origin=Origin(host, number, scheme == "https"),
        service=host.removesuffix(SERVICE_SUFFIX) if host.endswith(SERVICE_SUFFIX) else None,
    )


def parse_host(text: str) -> str:
    """Return the canonical form of a host. IPv6 addresses must be in brackets. Raises ValueError."""
    if text.startswith("[") and text.endswith("]"):
        if "%" in text:
            raise ValueError(f"{text} has a zone, which means something on one machine only")
        try:
            return str(plain(IPv6Address(text[1:-1])))
        except ValueError:
            raise ValueError(f"{text} is not an IPv6 address") from None
    host = text.lower().removesuffix(".")
    if _NUMBER.fullmatch(host):
        try:
            return str(IPv4Address(host))
        except ValueError:
            raise ValueError(f"{text} is not an address of the form 192.0.2.1") from None
    if not host:
        raise ValueError("the host is missing")
    if not host.isascii():
        raise ValueError(f"{text!r} is not ASCII. Write the name as DNS has it, with xn--")
    if not _NAME.fullmatch(host):
        raise ValueError(f"{text!r} is not a valid host name")
    return host


@lru_cache(maxsize=4096)
def parse_address(host: str) -> Address | None:
    """Return the address that `host` (from `parse_host`) stands for; None if it is a name."""
    if ":" in host:
        return IPv6Address(host)
    return IPv4Address(host) if host[-1].isdigit() and _NUMBER.fullmatch(host) else None


def plain(address: Address) -> Address:
    """Return the IPv4 address for an IPv6 address like ::ffff:192.0.2.1; return any other unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
