"""Converts metadata and timeouts to headers and back.

Values are printable ASCII text. Values of keys that end in "-bin" are bytes, and are sent as base64.
"""

import binascii
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from ngrpc.status import Metadata

_KEY = re.compile(r"[0-9a-z_.-]+")

_RESERVED: Final = frozenset(
    {
        b"content-type",
        b"te",
        b"grpc-accept-encoding",
        b"grpc-encoding",
        b"grpc-message",
        b"grpc-message-type",
        b"grpc-status",
        b"grpc-timeout",
    }
)
"""gRPC's own headers, which metadata cannot contain. Other keys that start with grpc- are allowed, such
as grpc-status-details-bin."""

_UNIT_S = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_TIMEOUT_DIGITS_MAX = 8


def to_headers(metadata: Iterable[tuple[str, str | bytes]]) -> list[tuple[bytes, bytes]]:
    """Return metadata as pairs of bytes. Raises ValueError for keys and values that are not allowed."""
    return [_encode_header(key, value) for key, value in metadata]


@lru_cache(maxsize=256)
def _encode_key(key: str) -> bytes:
    name = key.encode("ascii", "replace")
    if not _KEY.fullmatch(key) or name in _RESERVED:
        raise ValueError(f"invalid metadata key {key!r}")
    return name


def _encode_header(key: str, value: str | bytes) -> tuple[bytes, bytes]:
    name = _encode_key(key)
    if key.endswith("-bin"):
        data = value.encode() if isinstance(value, str) else value
        return name, binascii.b2a_base64(data, newline=False).rstrip(b"=")
    if isinstance(value, str):
        text = value
    elif isinstance(value, bytes | bytearray):
        text = value.decode("latin-1")
    else:
        raise TypeError(f"the value of metadata key {key!r} must be a str, not {type(value).__name__}")
    if not (text.isascii() and text.isprintable()):
        raise ValueError(f"the value of metadata key {key!r} is not printable ASCII")
    return name, text.encode()


def from_headers(headers: Iterable[tuple[bytes, bytes]]) -> Metadata:
    """Return the metadata in `headers`. A value that is not valid base64 remains unchanged."""
    metadata: list[tuple[str, str | bytes]] = []
    for name, value in headers:
        if name in _RESERVED or name[:1] == b":":
            continue
        if name.endswith(b"-bin"):
            for part in value.split(b","):
                metadata.append((name.decode("latin-1"), _decode_base64(part)))
        else:
            metadata.append((name.decode("latin-1"), value.decode("latin-1")))
    return tuple(metadata)


def _decode_base64(value: bytes) -> bytes:
    try:
        return binascii.a2b_base64(value + b"=" * (-len(value) % 4))
    except binascii.Error:
        return value


def timeout_header(timeout_s: float) -> bytes:
    """Return the grpc-timeout header for a number of seconds: at most eight digits, and a unit."""
    for unit, scale in ((b"n", 1e9), (b"u", 1e6), (b"m", 1e3), (b"S", 1.0), (b"M", 1 / 60)):
        amount = max(0.0, timeout_s * scale)
        if amount < 10**_TIMEOUT_DIGITS_MAX:
            return b"%d%s" % (int(amount), unit)
    return b"%dH" % min(timeout_s / 3600, 10**_TIMEOUT_DIGITS_MAX - 1)


def parse_timeout(header: bytes) -> float:
    """Convert a grpc-timeout header to seconds. Raises ValueError."""
    digits, unit = header[:-1], header[-1:]
    if unit not in _UNIT_S or not digits.isdigit() or len(digits) > _TIMEOUT_DIGITS_MAX:
        raise ValueError("bad grpc-timeout")
    return int(digits) * _UNIT_S[unit]
