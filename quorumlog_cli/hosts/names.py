"""Host and client names. They appear in paths, URLs, TOML and scripts, so none may need quoting."""

import ipaddress
import re
from typing import Final, NamedTuple

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,63}")
"""A certificate's common name has at most 64 characters."""
_LABEL: Final = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_DNS_NAME: Final = re.compile(rf"(?=.{{1,253}}$)({_LABEL}\.)*(?![0-9]+$){_LABEL}")
"""A DNS name. A numeric last label is rejected as a mistyped IP address."""


class Host(NamedTuple):
    """A machine: the name of its member, and its DNS name or IP address."""

    name: str
    address: str

    @classmethod
    def parse(cls, text: str) -> Host:
        """Parse [NAME=]ADDRESS. Raises ValueError."""
        name, has_name, host = text.rpartition("=")
        address = normalize_address(host)
        if not has_name and not _NAME.fullmatch(address):
            raise ValueError(f"this host needs a name for its member, as in n1={address}")
        return cls(validate_name(name) if has_name else address, address)

    def __str__(self) -> str:
        return f"{self.name}={self.address}"

    @property
    def url_host(self) -> str:
        """The address as it is written in a URL."""
        return f"[{self.address}]" if ":" in self.address else self.address

    def url(self, port: int) -> str:
        return f"https://{self.url_host}:{port}"

    def collides_with(self, other: Host) -> bool:
        return self.name == other.name or self.address == other.address


def parse_ip(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address; return None for a DNS name."""
    return None if _DNS_NAME.fullmatch(address) else ipaddress.ip_address(address)


def validate_name(text: str) -> str:
    """Validate and return a member or client name. Raises ValueError."""
    if not _NAME.fullmatch(text):
        raise ValueError(
            f"{text!r} is not a valid name: use up to 64 letters, digits and the characters . _ @ -, and "
            "begin with a letter or digit"
        )
    return text


def normalize_address(text: str) -> str:
    """Return a DNS name or an IP address in its canonical form. Raises ValueError."""
    if text.isascii() and _DNS_NAME.fullmatch(text.lower()):
        return text.lower()
    try:
        ip = ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        raise ValueError(
            f"{text!r} is not a host name or an IP address: pass each host as a separate argument, "
            "without a scheme, user or port"
        ) from None
    if ip.is_unspecified or ip.is_multicast or "%" in text:
        raise ValueError(f"other hosts cannot connect to {text!r}")
    return str(ip)
