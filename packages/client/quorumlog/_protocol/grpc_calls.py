"""DTM's gRPC calling convention, shared by the coordinator, initiators and participants.

A call has the same parameters as over HTTP, sent as metadata entries prefixed with `dtm-`. The message is the
payload. Status OK means done, ABORTED means refused, and FAILED_PRECONDITION means still running. Any other
status leaves the outcome unknown.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from .redeliveries import ACTION_DONE, query_and_headers
from .signing import Keys, signature_headers

type Metadata = list[tuple[str, str | bytes]]

URL: Final = re.compile(
    r"""(?: direct:///(?P<endpoints>[^/?#,]*,[^/?#]*)
          | (?: (?P<scheme>grpcs?):// | (?:direct|dns):/// ) (?P<authority>[^/?#]*)
          | (?P<registry>etcd|discovery)://[^/?#@]*/ (?: (?<=etcd:///) [^/?#@]*\?key= )?
            (?P<name>(?:[\w.:~/-]|%2F|%3A)+?)
          | (?P<bare>[^/?#]+(?::\d+|\.quorumlog\.alt))
        ) (?P<method>/[\w.]+/\w+)?""",
    re.X | re.A,
)
"""Matches a gRPC server and method. Without a scheme, a port is required unless the host is a service name.

go-zero builds direct:///HOST:PORT,... for fixed `endpoints`. For a key in etcd it builds etcd://HOSTS/KEY, or
since release 1.10.2 etcd:///HOSTS?key=KEY."""

TRAILER_BYTES_MAX: Final = 4 << 20
"""The maximum metadata size that a caller accepts. Above it the status is lost, so a refusal looks like a
failure. The reason is sent in a trailer at up to 12 bytes per character, and gRPC's default is only 8 KiB."""

_PREFIX: Final = "dtm-"
_NAME: Final = re.compile(rf"(?!{_PREFIX}|grpc-)[0-9a-z_.-]+")
_HTTP_ONLY: Final = frozenset({"content-type", "user-agent"})
"""Headers that gRPC sets itself. A transaction that mixes protocols sends them only on HTTP calls."""


def method_of(url: str) -> str:
    """Return the gRPC method path in a URL, such as /bank.Bank/Pay, or "" for any other URL."""
    match = URL.fullmatch(url)
    return (match and match["method"]) or ""


def to_metadata(
    method: str,
    params: Mapping[str, str],
    headers: Mapping[str, str],
    message: bytes,
    keys: Keys,
    *,
    is_action_done: bool = False,
) -> Metadata:
    """Return the metadata of a call, which is signed like a POST to the path `method`. Raises ValueError."""
    metadata: Metadata = []
    if keys:
        params, signed_headers = query_and_headers(params, is_signed=True)
        signed_headers |= signature_headers(
            keys, "POST", method, params, message, is_action_done=is_action_done
        )
        headers = {name: value for name, value in headers.items() if name.lower() not in signed_headers}
        metadata += signed_headers.items()
    elif is_action_done:
        params = {**params, ACTION_DONE: "1"}
    if not "".join(params.values()).isascii():
        raise ValueError("transaction ids and workflow names must be ASCII for gRPC")
    metadata += [(_PREFIX + name, value) for name, value in params.items()]
    for header, value in headers.items():
        name = header.lower()
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"the header {header} cannot be gRPC metadata: names may contain only letters, digits, dots,"
                " hyphens and underscores, and must not start with dtm- or grpc-"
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
    """Return the result of a call from its gRPC status, using the same values as `answers.verdict`."""
    if code == "ABORTED" and details == "ONGOING":  # DTM's clients before version 1.10
        return "ONGOING"
    return {"OK": "SUCCESS", "ABORTED": "FAILURE", "FAILED_PRECONDITION": "ONGOING"}.get(code, "")


def describe(code: str, details: str) -> str:
    """Return a status as readable text. For a refusal, return just the reason, which callers may parse."""
    return details if details and verdict(code, details) == "FAILURE" else f"gRPC {code}: {details}"
