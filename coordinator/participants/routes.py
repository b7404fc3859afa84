"""Maps a URL to the two scopes that have their own circuit breaker and concurrency limit.

address   scheme, host and port: http://pay:80
route     the address plus the path, with ids replaced by a star: http://pay:80/orders/*/take

The route of a gRPC call is its method: grpc://pay:50051/bank.Bank/Pay
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

from coordinator.participants.target import parse_url

_ID: Final = re.compile(r"(?<=/)([0-9]+|(?=[^/]*[0-9][^/]*[0-9])[^/]{8,})(?=/|$)")
"""A path segment that looks like an id: a number, or at least eight characters with two digits or more."""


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
    return target.server, target.server + _ID.sub("*", urlsplit(target.url).path)
