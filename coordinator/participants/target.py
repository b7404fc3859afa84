"""Parses and normalizes participant URLs, so that an alternative spelling of a host cannot bypass a rule.

A URL maps to two scopes, each with its own circuit breaker and concurrency limit:

address   scheme, host and port: http://pay:80
route     the address plus the path, with ids replaced by a star: http://pay:80/orders/*/take

The route of a gRPC call is its method: grpc://pay:50051/bank.Bank/Pay
"""

import re
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit

from quorumlog._protocol import grpc_calls
from quorumlog._protocol.circuit_breaker import without_ids

type Address = IPv4Address | IPv6Address

_URL: Final = re.compile(
    r"(?P<scheme>https?)://(?P<authority>[^/?#]*)(?P<path>[^?#]*)(?P<query>\?[^#]*)?", re.I
)
_PORT: Final = re.compile(r":([0-9]{1,5})?$")
_NAME: Final = re.compile(r"(?=.{1,253}$)[a-z0-9_]([a-z0-9_-]{0,62})(\.[a-z0-9_][a-z0-9_-]{0,62})*", re.ASCII)
_NUMBER: Final = re.compile(r"(.*\.)?([0-9][0-9-]*|0x[0-9a-f]*)")
"""Some resolvers treat a name whose last label is numeric as an address. It is never a name in DNS."""
DEFAULT_PORTS: Final = {"http": 80, "https": 443, "grpc": 443, "grpcs": 443}
_VISIBLE_ASCII: Final = "".join(map(chr, range(0x21, 0x7F)))

SERVICE_SUFFIX: Final = ".quorumlog.alt"
"""The host suffix of a service that is registered in the store. DNS never resolves .alt names (RFC 9476)."""

DIRECT: Final = "direct:///"
"""go-zero's prefix for a service name that lists its instances."""

NOT_A_URL: Final = (
    "the url does not begin with http:// or https://, and is not a gRPC method:"
    " TARGET/SERVICE/METHOD, where TARGET is [grpcs://]HOST:PORT, dns:///HOST:PORT, direct:///HOST:PORT,...,"
    " etcd://HOSTS/KEY, etcd:///HOSTS?key=KEY or discovery:///NAME"
)


class Origin(NamedTuple):
    """The key of the connection pool: only requests to the same origin share a connection."""

    host: str
    port: int
    is_tls: bool


@dataclass(frozen=True, slots=True)
class Target:
    scheme: str
    """http, https, grpc or grpcs."""
    host: str
    """A lowercase host name, a canonical IP address, or a go-zero or Kratos service name."""
    port: int
    address: Address | None
    """None if the host is a name."""
    server: str
    """The normalized URL without its path."""
    url: str
    """The normalized URL. Path and query are unchanged, except that characters that HTTP does not
    allow are percent-encoded."""
    query: str
    path: str
    """Path and query, as they appear in the request line. For gRPC, the method; "" if there is none."""
    authority: str
    """The value of the `Host` header, which omits a default port."""
    origin: Origin
    service: str | None
    """The name of the registered service that the host stands for; None if it is an ordinary host.
    It is etcd:///KEY or direct:///HOST:PORT,... for go-zero, and discovery:///NAME for Kratos. Slashes in KEY
    and NAME are percent-encoded."""
    is_grpc: bool

    def at(self, address: str) -> Target:
        """Return a copy that points to `address`, which is [SCHEME://]HOST:PORT. Raises ValueError."""
        server = address if "://" in address else f"{self.scheme}://{address}"
        return parse_url(server + self.path)


def host_and_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@lru_cache(maxsize=4096)
def parse_url(url: str) -> Target:
    """Parse a URL. Raises ValueError if it is not a valid participant URL."""
    if any(character < " " or character == "\x7f" for character in url):
        raise ValueError("the url contains a line break or another control character")
    if match := _URL.match(url):
        query = quote((match["query"] or "")[1:], safe=_VISIBLE_ASCII)
        path = quote(match["path"] or "/", safe=_VISIBLE_ASCII) + ("?" if query else "") + query
        return _target(url, match["scheme"].lower(), match["authority"], path, query)
    match = grpc_calls.URL.fullmatch(url)
    if match is None:
        raise ValueError(NOT_A_URL)
    method = match["method"] or ""
    if match["registry"]:
        return _named_target(f"{match['registry']}:///{quote(unquote(match['name']), safe=':')}", method)
    if match["endpoints"]:
        instances = (_target(url, "grpc", each, "", "") for each in match["endpoints"].split(","))
        addresses = {host_and_port(each.host, each.port) for each in instances}
        return _named_target(DIRECT + ",".join(sorted(addresses)), method)
    return _target(url, match["scheme"] or "grpc", match["bare"] or match["authority"], method, "")


def listed_instances(service: str) -> list[str]:
    """Return the addresses (HOST:PORT) listed in a direct:/// service name. Other names list none."""
    return service.removeprefix(DIRECT).split(",") if service.startswith(DIRECT) else []


def _named_target(name: str, method: str) -> Target:
    """Return the target for a method of a go-zero or Kratos service. `Target.at` binds it to an address."""
    port = DEFAULT_PORTS["grpc"]
    origin = Origin(name, port, is_tls=False)
    return Target("grpc", name, port, None, name, name + method, "", method, name, origin, name, is_grpc=True)


def _target(url: str, scheme: str, authority: str, path: str, query: str) -> Target:
    port = _PORT.search(authority)
    has_password = "@" in url and not port and ":" in authority.rpartition("]")[2]  # / ? or # in a password
    if "@" in authority or has_password:
        raise ValueError("the url must not contain a user name. Send credentials in branch_headers")
    host = parse_host(authority[: port.start()] if port else authority)
    number = int(port[1]) if port and port[1] else DEFAULT_PORTS[scheme]
    if not 0 < number < 65536:
        raise ValueError(f"port {number} is out of range")
    host_port = host_and_port(host, number)
    return Target(
        scheme=scheme,
        host=host,
        port=number,
        address=parse_address(host),
        server=f"{scheme}://{host_port}",
        url=f"{scheme}://{host_port}{path}",
        query=query,
        path=path,
        authority=host_port.removesuffix(f":{DEFAULT_PORTS[scheme]}"),
        origin=Origin(host, number, scheme in ("https", "grpcs")),
        service=host.removesuffix(SERVICE_SUFFIX) if host.endswith(SERVICE_SUFFIX) else None,
        is_grpc=scheme.startswith("grpc"),
    )


def parse_host(text: str) -> str:
    """Return the canonical form of a host. IPv6 addresses must be in brackets. Raises ValueError."""
    if text.startswith("[") and text.endswith("]"):
        if "%" in text:
            raise ValueError(f"{text} has a zone id, which is only meaningful on one machine")
        try:
            return str(unmap_ipv4(IPv6Address(text[1:-1])))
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
        raise ValueError(f"{text!r} is not ASCII. Use the Punycode form of the name (xn--...)")
    if not _NAME.fullmatch(host):
        raise ValueError(f"{text!r} is not a valid host name")
    return host


@lru_cache(maxsize=4096)
def parse_address(host: str) -> Address | None:
    """Return the address that `host` (from `parse_host`) stands for; None if it is a name."""
    if ":" in host:
        return IPv6Address(host)
    return IPv4Address(host) if host[-1].isdigit() and _NUMBER.fullmatch(host) else None


def unmap_ipv4(address: Address) -> Address:
    """Return the IPv4 address for an IPv6 address like ::ffff:192.0.2.1; return any other unchanged."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def address_of(url: str) -> str:
    """Return the address of `url`, as it appears in `Participant.address`."""
    return address_and_route(url)[0]


def route_of(url: str) -> str:
    """Return the route of `url`, as it appears in `Participant.address`."""
    return address_and_route(url)[1]


@lru_cache(maxsize=4096)
def address_and_route(url: str) -> tuple[str, str]:
    """Return the address and the route of `url`. Both are empty if the URL is invalid."""
    try:
        target = parse_url(url)
    except ValueError:  # the call itself will report the error
        return "", ""
    if target.is_grpc:  # the name of a method has no ids
        return target.server, target.url
    return target.server, target.server + without_ids(urlsplit(target.url).path)
