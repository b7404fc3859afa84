"""The rules of `--participant-allow`: hosts and networks that may be called, each with its ports."""

from __future__ import annotations

import re
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final, TypeAlias

from coordinator.participants.target import SERVICE_SUFFIX, Address, parse_address, parse_host

Network: TypeAlias = IPv4Network | IPv6Network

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
"""Networks that hardly ever host participants, and where a call could leak secrets or do damage. Only a rule
for a network inside one of these allows them; a host name does not, nor does a network as wide as
0.0.0.0/0."""

_ENTRY: Final = re.compile(r"(?:\[(?P<ipv6>[^\]]*)\]|(?P<host>[^\[\]:]*))(?::(?P<ports>[^:]*))?")
_PORTS: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")


@dataclass(frozen=True, slots=True)
class Rule:
    """One rule. It allows either a host by its name, or a network."""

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
    found = _ENTRY.fullmatch(entry.strip())
    if found is None:
        hint = ". IPv6 goes into brackets, like [fd00::/8]:8080" if entry.count(":") > 1 else ""
        raise ValueError(f"{entry!r} is neither HOST[:PORTS] nor CIDR[:PORTS]{hint}")
    try:
        ports = _parse_ports("1-65535" if found["ports"] is None else found["ports"])
        if found["ipv6"] is not None:
            return Rule(None, IPv6Network(found["ipv6"]), ports)
        if "/" in found["host"]:
            return Rule(None, IPv4Network(found["host"]), ports)
        host = parse_host(found["host"])
        if host.endswith(SERVICE_SUFFIX):
            raise ValueError("rules for a registered service name the addresses of its instances")
    except ValueError as error:
        raise ValueError(f"{entry!r}: {error}") from None
    return Rule(host, None, ports) if parse_address(host) is None else Rule(None, ip_network(host), ports)


def _parse_ports(text: str) -> range:
    found = _PORTS.fullmatch(text)
    first, last = (int(found[1]), int(found[2] or found[1])) if found else (0, 0)
    if not 0 < first <= last < 65536:
        raise ValueError(f"{text!r} is neither a port nor a range of ports like 8000-8999")
    return range(first, last + 1)
