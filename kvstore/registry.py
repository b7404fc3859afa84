"""The keys and values of the service registry, which programs in any language can write and read.

    services/pay/10.0.0.7:8080      {"Op": 0, "Addr": "10.0.0.7:8080", "Metadata": {"zone": "a"}}

etcd's Go package client/v3/naming uses the same format, so its gRPC resolver can resolve these services.

Each key is attached to the lease of its most recent registration, so an address is never listed twice.
A service that restarts before its old lease expires takes the key over, and the expiry deletes nothing.
"""

import json
import logging
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from quorumlog._text.printable import printable

logger = logging.getLogger(__name__)

PREFIX: Final = b"services/"

NAME_CHARACTERS_MAX: Final = 200
"""The name plus a suffix must be a valid host name."""

_NAME: Final = re.compile(r"[a-z0-9_][a-z0-9_-]{0,62}(\.[a-z0-9_][a-z0-9_-]{0,62})*")
_ADDRESS: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9_.-]+):([0-9]{1,5})")


@dataclass(frozen=True, slots=True)
class ServiceInstance:
    """One of the processes that offer a service."""

    name: str
    """The name of the service: lower-case letters, digits, "-", "_" and ".", such as "pay" or "pay.eu"."""
    address: str
    """HOST:PORT, or [IPv6]:PORT."""
    labels: dict[str, str] = field(default_factory=dict, hash=False)

    def check(self) -> None:
        """Raise ValueError or TypeError if this cannot be registered."""
        check_name(self.name)
        if not is_address(self.address):
            raise ValueError(f"address {self.address!r} is not HOST:PORT, e.g. 10.0.0.7:8080")
        if not all(isinstance(text, str) for label in self.labels.items() for text in label):
            raise TypeError("label names and values must be str")

    @property
    def key(self) -> bytes:
        """The key of the registration."""
        return prefix_of(self.name) + self.address.encode()

    @property
    def value(self) -> bytes:
        """The value of that key: the address and the labels as JSON."""
        return json.dumps({"Op": 0, "Addr": self.address, "Metadata": self.labels}).encode()


def check_name(name: str) -> None:
    if len(name) > NAME_CHARACTERS_MAX or not _NAME.fullmatch(name):
        raise ValueError(f'service {name!r}: use only lower-case letters, digits, "-", "_" and "."')


def prefix_of(name: str) -> bytes:
    return PREFIX + name.encode() + b"/"


def parse_instances(items: Iterable[tuple[bytes, bytes]]) -> tuple[ServiceInstance, ...]:
    """Parse keys and values into instances, sorted by name and address, without duplicates."""
    instances = {}
    for key, value in items:
        instance = _parse_instance(key, value)
        if instance is None:
            logger.debug("%s is not an instance of a service", printable(key.decode(errors="replace")))
        else:
            instances[instance.name, instance.address] = instance
    return tuple(instances[identity] for identity in sorted(instances))


def _parse_instance(key: bytes, value: bytes) -> ServiceInstance | None:
    """Parse one registration. Return None for unrelated data that is stored under the prefix."""
    name = key.removeprefix(PREFIX).partition(b"/")[0].decode(errors="replace")
    try:
        fields = json.loads(value)
    except ValueError, RecursionError:
        return None
    address = fields.get("Addr") if isinstance(fields, dict) else None
    if not _NAME.fullmatch(name) or not isinstance(address, str) or not is_address(address):
        return None
    labels = fields.get("Metadata")
    if not isinstance(labels, dict):  # in Go it may be anything
        labels = {}
    return ServiceInstance(name, address, {k: v for k, v in labels.items() if isinstance(v, str)})


def is_address(text: str) -> bool:
    """Return whether `text` is HOST:PORT or [IPv6]:PORT."""
    match = _ADDRESS.fullmatch(text)
    return match is not None and 0 < int(match[2]) < 65536
