"""The allow list: which addresses the coordinator may call. It never calls its own cluster.

Whoever submits a transaction chooses its URLs, and could use the coordinator to reach hosts that they cannot
reach themselves (server-side request forgery). So nothing is allowed unless a rule covers it. Rules apply to
the address that a name resolves to at the time of the call, and the coordinator connects to exactly that
address. The cluster's own ports are denied whatever the rules say, since no participant listens there.
"""

import asyncio
import errno
import re
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from math import inf
from typing import Final

from coordinator.participants.target import (
    DEFAULT_PORTS,
    NOT_A_URL,
    SERVICE_SUFFIX,
    Address,
    Target,
    host_and_port,
    listed_instances,
    parse_address,
    parse_host,
    parse_url,
    unmap_ipv4,
)
from quorumlog.io import LoopIo
from quorumlog.names import NAMES_MAX, host_named

type Network = IPv4Network | IPv6Network

_SENSITIVE: Final = tuple(
    ip_network(text)
    for text in (
        "0.0.0.0/8",  # this machine
        "::/128",
        "169.254.0.0/16",  # link-local, with the metadata service of most clouds
        "fe80::/10",
        "100.100.100.200/32",  # metadata services elsewhere: Alibaba Cloud,
        "168.63.129.16/32",  # Azure,
        "192.0.0.192/32",  # Oracle,
        "fd00:ec2::254/128",  # AWS,
        "fd20:ce::254/128",  # Google
        "224.0.0.0/4",  # multicast
        "ff00::/8",
        "255.255.255.255/32",  # broadcast
        "64:ff9b::/96",  # gateways to any IPv4 address
        "2002::/16",
    )
)
"""Networks that rarely host participants, and where a call could leak secrets or cause harm. Only a rule for
a subnet of one of these allows them. Host name rules and wider networks such as 0.0.0.0/0 do not."""

_ENTRY: Final = re.compile(r"(?:\[(?P<ipv6>[^\]]*)\]|(?P<host>[^\[\]:]*))(?::(?P<ports>[^:]*))?")
_PORTS: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")

type Lookup = Callable[[str], Awaitable[Sequence[Address]]]

_IO: Final = LoopIo()

FLAG: Final = "--participant-allow"
CACHE_ENTRIES_MAX: Final = 4096
"""The size of the caches of resolved hosts and of checked URLs. A full cache is cleared."""

MEMBER_LOOKUP_S_MAX: Final = 0.5
"""The timeout for resolving a member's name. Calls to a participant on the same port wait for that lookup."""


@dataclass(frozen=True, slots=True)
class Rule:
    """An allow rule for a range of ports, on either a named host or a network."""

    host: str | None
    network: Network | None
    ports: range

    def covers(self, host: str, port: int, address: Address | None) -> bool:
        """Return whether `host` may be called at this address; if that is None, whether any address might
        be allowed."""
        if port not in self.ports:
            return False
        if self.network is None:
            return host == self.host and (address is None or sensitive_network(address) is None)
        if address is None:
            return True
        sensitive = sensitive_network(address)
        return address in self.network and (sensitive is None or _is_inside(self.network, sensitive))


def sensitive_network(address: Address) -> Network | None:
    return next((network for network in _SENSITIVE if address in network), None)


def _is_inside(inner: Network, outer: Network) -> bool:
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def parse_rule(entry: str) -> Rule:
    """Parse HOST|CIDR[:PORTS], such as `pay.example:443`, `10.1.0.0/16:8000-8999` or `[fd00::/8]`.

    Raises ValueError.
    """
    match = _ENTRY.fullmatch(entry.strip())
    if match is None:
        hint = ". Put IPv6 in brackets, as in [fd00::/8]:8080" if entry.count(":") > 1 else ""
        raise ValueError(f"{entry!r} is neither HOST[:PORTS] nor CIDR[:PORTS]{hint}")
    try:
        ports = _parse_ports("1-65535" if match["ports"] is None else match["ports"])
        if match["ipv6"] is not None:
            return Rule(None, IPv6Network(match["ipv6"]), ports)
        if "/" in match["host"]:
            return Rule(None, IPv4Network(match["host"]), ports)
        host = parse_host(match["host"])
        if host.endswith(SERVICE_SUFFIX):
            raise ValueError("to allow a registered service, list the addresses of its instances")
    except ValueError as error:
        raise ValueError(f"{entry!r}: {error}") from None
    return Rule(host, None, ports) if parse_address(host) is None else Rule(None, ip_network(host), ports)


def _parse_ports(text: str) -> range:
    match = _PORTS.fullmatch(text)
    first, last = (int(match[1]), int(match[2] or match[1])) if match else (0, 0)
    if not 0 < first <= last < 65536:
        raise ValueError(f"{text!r} is neither a port nor a range of ports such as 8000-8999")
    return range(first, last + 1)


async def look_up(name: str) -> Sequence[Address]:
    """Resolve a host name. Raises OSError. The caller enforces the timeout."""
    return _parse_addresses(await host_named(name).resolve(_IO, inf))


@lru_cache(maxsize=NAMES_MAX)
def _parse_addresses(addresses: tuple[str, ...]) -> tuple[Address, ...]:
    return tuple(map(ip_address, addresses))


class Forbidden(ValueError):
    """The coordinator may not make this call. The message names the setting that forbids it."""


def is_local(address: Address) -> bool:
    """Return whether an address is local to this machine, by trying to bind a socket to it."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((str(address), 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


def parse_participant_url(url: str) -> Target:
    """Parse a URL. Raises ValueError if no coordinator can call it, whatever its rules."""
    target = parse_url(url)
    if not target.path:
        raise ValueError(NOT_A_URL)
    if target.service is not None and target.port != DEFAULT_PORTS[target.scheme]:
        raise ValueError(f"{target.host} takes no port: each instance of the service has its own")
    return target


class AllowList:
    """Checks participant addresses against the allow rules. An empty list denies all calls."""

    def __init__(
        self,
        entries: Iterable[str] = (),
        *,
        look_up: Lookup = look_up,
        is_local: Callable[[Address], bool] = is_local,
    ) -> None:
        """`look_up` replaces the system resolver. Raises ValueError for an invalid rule."""
        rules = tuple(map(parse_rule, entries))
        self._allows_any = bool(rules)
        self._is_covered = lru_cache(maxsize=4096)(partial(_is_covered, rules))
        self._filter_cache: dict[tuple[str, int], tuple[tuple[Address, ...], list[Address]]] = {}
        """For each host and port: its latest addresses, and those that the rules allow. Comparing the
        addresses is cheaper than checking each one again."""
        self._allowed_urls: set[str] = set()
        """URLs that the rules allow, and whose port the cluster does not use."""
        self._look_up = look_up
        self._is_local = is_local
        self._own: dict[int, frozenset[str]] = {}
        """The hosts on which the cluster listens, by port."""
        self._members: dict[str, frozenset[Address]] = {}
        """The latest resolved addresses of the members that are configured by host name."""

    def deny_own(self, listeners: Iterable[tuple[str, int]]) -> None:
        """Replace the set of (host, port) on which the cluster listens.

        A listener on a wildcard (0.0.0.0, ::) or on loopback stands for every address of this machine.
        """
        own: dict[int, frozenset[str]] = {}
        for host, port in listeners:
            with suppress(ValueError):  # an invalid host can neither be called nor listened on
                own[port] = own.get(port, frozenset()) | {_member_host(host)}
        if own != self._own:
            self._own = own
            self._allowed_urls.clear()

    def check(self, url: str) -> None:
        """Raise ValueError if `url` can be ruled out without resolving its host name."""
        if url in self._allowed_urls:
            return
        target = parse_participant_url(url)
        if target.service is not None:
            for instance in listed_instances(target.service):
                self.check(target.at(instance).url)
            if not self._allows_any:  # the rules apply to an instance's address, which each call looks up
                hint = f"To allow it, list the addresses of its instances in {FLAG}"
                raise Forbidden(f"{target.host} is not allowed. {hint}")
            return
        address = target.address
        if not self._is_covered(target.host, target.port, address):
            raise _not_allowed_error(target.host, target.port, address)
        cluster_hosts = self._own.get(target.port)
        if cluster_hosts is None:
            if len(self._allowed_urls) >= CACHE_ENTRIES_MAX:
                self._allowed_urls.clear()
            self._allowed_urls.add(url)
            return
        listeners = {listener for host in cluster_hosts if (listener := parse_address(host)) is not None}
        if target.host in cluster_hosts or (address is not None and self._is_own(address, listeners)):
            raise _cluster_address_error(target.host, target.port)

    async def resolve(self, host: str, port: int) -> list[Address]:
        """Return the addresses at which `host`, as normalized by `parse_host`, may be called on this port.

        Raises Forbidden if there are none, and OSError if the name cannot be resolved.
        """
        address = parse_address(host)
        resolved = (address,) if address is not None else tuple(await self._look_up(host))
        allowed = self._filter_allowed(host, port, resolved)
        if not allowed:
            raise _not_allowed_error(host, port, next(map(unmap_ipv4, resolved), None))
        cluster_hosts = self._own.get(port)
        if cluster_hosts is not None:
            listeners = await self._listeners(cluster_hosts)
            allowed = [each for each in allowed if not self._is_own(each, listeners)]
            if host in cluster_hosts or not allowed:
                raise _cluster_address_error(host, port)
        return allowed

    def _filter_allowed(self, host: str, port: int, found: tuple[Address, ...]) -> list[Address]:
        last, allowed = self._filter_cache.get((host, port), ((), []))
        if found != last:
            allowed = [each for each in map(unmap_ipv4, found) if self._is_covered(host, port, each)]
            if len(self._filter_cache) >= CACHE_ENTRIES_MAX:
                self._filter_cache.clear()
            self._filter_cache[host, port] = found, allowed
        return allowed

    async def _listeners(self, hosts: Iterable[str]) -> set[Address]:
        """Resolve the given cluster hosts to their addresses. Raises OSError for a name that has never been
        resolved, because no address could then be ruled out as the cluster's own."""
        listeners: set[Address] = set()
        for host in hosts:
            address = parse_address(host)
            if address is not None:
                listeners.add(address)
                continue
            try:
                async with asyncio.timeout(MEMBER_LOOKUP_S_MAX):
                    self._members[host] = frozenset(map(unmap_ipv4, await self._look_up(host)))
            except OSError as error:  # includes TimeoutError
                if host not in self._members:
                    reason = str(error) or "the name server does not answer"
                    raise OSError(f"cannot resolve {host}, a member of this cluster: {reason}") from error
            listeners |= self._members[host]
        return listeners

    def _is_own(self, address: Address, listeners: set[Address]) -> bool:
        if address in listeners:
            return True
        has_local = any(listener.is_unspecified or listener.is_loopback for listener in listeners)
        return has_local and self._is_local(address)


def _member_host(text: str) -> str:
    """Normalize the host of a member like `parse_host`. Raises ValueError if it is not a valid host.

    Members may use hosts that participants may not, such as 127.1, fe80::1%eth0 and bücher.example.
    """
    with suppress(OSError):  # it is a name
        [found, *_] = socket.getaddrinfo(text, None, flags=socket.AI_NUMERICHOST)
        return str(unmap_ipv4(ip_address(str(found[4][0]).partition("%")[0])))
    return parse_host(text.encode("idna").decode())


def _is_covered(rules: Iterable[Rule], host: str, port: int, address: Address | None) -> bool:
    return any(rule.covers(host, port, address) for rule in rules)


def _not_allowed_error(host: str, port: int, address: Address | None) -> Forbidden:
    where = called = host_and_port(host, port)
    if address is not None and str(address) != host:
        where += f", which is {address},"
        if sensitive_network(address) is not None:
            called = host_and_port(str(address), port)
    return Forbidden(f"{where} is not allowed. To allow it, start all nodes with {FLAG} {called}")


def _cluster_address_error(host: str, port: int) -> Forbidden:
    return Forbidden(f"{host_and_port(host, port)} belongs to this cluster, and no {FLAG} can allow it")
