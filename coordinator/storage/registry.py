"""Service discovery: finds the registered instances of a service in the store of this process.

name                 written by          keys                      values
-------------------  ------------------  ------------------------  ---------------------------------------
pay                  `kvstore.registry`  services/pay/ADDRESS      {"Addr": "HOST:PORT"}
etcd:///pay.rpc      go-zero             pay.rpc/NUMBER            HOST:PORT
discovery:///pay     Kratos              /microservices/pay/ID     {"endpoints": ["grpc://HOST:PORT"]}
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import unquote

from kvstore.errors import ApiError
from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import split_stored
from kvstore.registry import is_address, parse_instances, prefix_of
from kvstore.storage.errors import StateError
from kvstore.store import Store

INSTANCES_MAX: Final = 1000
"""The most instances of a service that are read. Each call to the service reads all of them."""
REGISTRATIONS_BYTES_MAX: Final = 4 << 20
"""The size limit of a service's registrations, since a client may name a range with unrelated data."""

type Items = Iterable[tuple[bytes, bytes]]

_KRATOS_ENDPOINT: Final = re.compile(r"grpc(?P<tls>s)?://(?P<address>[^/?]+)/?(?P<query>\?.*)?")


class Layout(NamedTuple):
    """Where the instances of a service are registered."""

    start: bytes
    end: bytes
    read: Callable[[Items], list[str]]
    """Returns the addresses in the keys and values of that range, and ignores unrelated data."""


def layout_of(name: str) -> Layout:
    registry, _, key = unquote(name).partition(":///")
    if not key:
        return Layout(*prefix_range(prefix_of(name)), _read_own)
    if registry == "etcd":  # the submitter chooses the prefix, so read only keys with a digit after it
        return Layout(f"{key}/0".encode(), f"{key}/:".encode(), partial(_read_go_zero, f"{key}/".encode()))
    return Layout(*prefix_range(f"/microservices/{key}/".encode()), _read_kratos)


async def addresses_of(store: Store, name: str) -> list[str]:
    """Return the addresses of the instances of a service, from the local store. Raises OSError."""
    start, end, read = layout_of(name)
    try:
        found = await store.scan(start, end, INSTANCES_MAX, bytes_max=REGISTRATIONS_BYTES_MAX)
    except (ApiError, StateError) as error:
        raise OSError(str(error)) from error
    if sum(len(key) + len(stored) for key, stored in found) > REGISTRATIONS_BYTES_MAX:
        raise OSError(f"its keys and values exceed {REGISTRATIONS_BYTES_MAX} bytes")
    return read((key, split_stored(stored)[1]) for key, stored in found)


def _read_own(items: Items) -> list[str]:
    return [instance.address for instance in parse_instances(items)]


def _read_go_zero(prefix: bytes, items: Items) -> list[str]:
    values = {value.decode(errors="replace") for key, value in items if key.removeprefix(prefix).isdigit()}
    return sorted(filter(is_address, values))


def _read_kratos(items: Items) -> list[str]:
    return sorted({address for _, value in items for address in _grpc_endpoints(value)})


def _grpc_endpoints(instance: bytes) -> Iterator[str]:
    """Yield the addresses at which an instance of Kratos serves gRPC, with grpcs:// if that needs TLS."""
    try:
        endpoints = [_KRATOS_ENDPOINT.fullmatch(each) for each in json.loads(instance)["endpoints"]]
    except ValueError, RecursionError, KeyError, TypeError:
        return
    for found in filter(None, endpoints):
        if is_address(found["address"]):
            is_tls = found["tls"] or "isSecure=true" in (found["query"] or "")  # as older Kratos writes it
            yield f"grpcs://{found['address']}" if is_tls else found["address"]
