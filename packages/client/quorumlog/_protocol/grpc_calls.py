"""DTM's protocol for calls to gRPC methods, for the coordinator, initiators and participants.

A call has the same parameters as over HTTP. Each is an entry of its metadata, with the prefix `dtm-`. Its
message is the payload. The status OK means done, ABORTED refused, and FAILED_PRECONDITION still running.
After any other, the outcome is unknown.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, TypeAlias

from .redeliveries import query_and_headers
from .signing import Keys, signature_headers

Metadata: TypeAlias = list[tuple[str, str | bytes]]

URL: Final = re.compile(
    r"""(?: direct:///(?P<endpoints>[^/?#,]*,[^/?#]*)
          | (?: (?P<scheme>grpcs?):// | (?:direct|dns):/// ) (?P<authority>[^/?#]*)
          | (?P<registry>etcd|discovery)://[^/?#@]*/ (?: (?<=etcd:///) [^/?#@]*\?key= )?
            (?P<name>(?:[\w.:~/-]|%2F|%3A)+?)
          | (?P<bare>[^/?#]+(?::\d+|\.quorumlog\.alt))
        ) (?P<method>/[\w.]+/\w+)?""",
    re.X | re.A,
)
"""A gRPC server, and one of its methods. Without a scheme it needs a port, unless it is a service's name.

go-zero builds direct:///HOST:PORT,... for fixed `endpoints`. For a key in etcd it builds etcd://HOSTS/KEY, or
since release 1.10.2 etcd:///HOSTS?key=KEY."""

TRAILER_BYTES_MAX: Final = 4 << 20
"""How much metadata a caller accepts. Beyond it, the status is lost, so a refusal looks like a failure. Its
reason is in a trailer, where a character takes up to twelve bytes, and gRPC's default is only 8 KiB."""

_PREFIX: Final = "dtm-"
_NAME: Final = re.compile(rf"(?!{_PREFIX}|grpc-)[0-9a-z_.-]+")
_HTTP_ONLY: Final = frozenset({"content-type", "user-agent"})
"""gRPC sets these itself. In a transaction with both kinds of call, only those over HTTP get them."""


def method_of(url: str) -> str:
    """Return the path of the gRPC method that a URL names, such as /bank.Bank/Pay; "" for any other URL."""
    found = URL.fullmatch(url)
    return (found and found["method"]) or ""


def to_metadata(
    method: str, params: Mapping[str, str], headers: Mapping[str, str], message: bytes, keys: Keys
) -> Metadata:
    """Return the metadata of a call, which is signed like a POST to the path `method`. Raises ValueError."""
    metadata: Metadata = []
    if keys:
        params, own = query_and_headers(params, is_signed=True)
        own |= signature_headers(keys, "POST", method, params, message)
        headers = {name: value for name, value in headers.items() if name.lower() not in own}
        metadata += own.items()
    if not "".join(params.values()).isascii():
        raise ValueError("the id of a transaction, and the name of a workflow, must be ASCII for gRPC")
    metadata += [(_PREFIX + name, value) for name, value in params.items()]
    for header, value in headers.items():
        name = header.lower()
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"the header {header} cannot be gRPC metadata: a name has letters, digits, dots, hyphens and"
                " underscores, and begins with neither dtm- nor grpc-"
            )
        if name.endswith("-bin"):
            metadata.append((name, value.encode()))
        elif not (value.isascii() and value.isprintable()):
            raise ValueError(f"the header {header} cannot be gRPC metadata: its value is not printable ASCII")
        elif name not in _HTTP_ONLY:
            metadata.append((name, value.strip()))
    return metadata


def from_metadata(
    metadata: Iterable[tuple[str, str | bytes]],
) -> tuple[dict[str, list[str]], dict[str, str]]:
    """Return the parameters of a call, as `urllib.parse.parse_qs` would, and its other headers."""
    params: dict[str, list[str]] = {}
    headers = {}
    for name, value in metadata:
        if isinstance(value, str) and name.startswith(_PREFIX):
            params.setdefault(name.removeprefix(_PREFIX), []).append(value)
        elif isinstance(value, str):
            headers[name] = value
    return params, headers


def verdict(code: str, details: str) -> str:
    """Return the result of a call from its gRPC status, with the values of `answers.verdict`."""
    if code == "ABORTED" and details == "ONGOING":  # DTM's clients before version 1.10
        return "ONGOING"
    return {"OK": "SUCCESS", "ABORTED": "FAILURE", "FAILED_PRECONDITION": "ONGOING"}.get(code, "")


def describe(code: str, details: str) -> str:
    """Return a status as readable text. A refusal is only its reason, which callers may parse."""
    return details if details and verdict(code, details) == "FAILURE" else f"gRPC {code}: {details}"
