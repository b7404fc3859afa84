"""Status codes, and the errors that report them."""

import enum
from collections.abc import Sequence
from typing import Any

Metadata = Sequence[tuple[str, str | bytes]]


class StatusCode(enum.Enum):
    """gRPC's status codes, with the same values as in grpcio."""

    OK = (0, "ok")
    CANCELLED = (1, "cancelled")
    UNKNOWN = (2, "unknown")
    INVALID_ARGUMENT = (3, "invalid argument")
    DEADLINE_EXCEEDED = (4, "deadline exceeded")
    NOT_FOUND = (5, "not found")
    ALREADY_EXISTS = (6, "already exists")
    PERMISSION_DENIED = (7, "permission denied")
    RESOURCE_EXHAUSTED = (8, "resource exhausted")
    FAILED_PRECONDITION = (9, "failed precondition")
    ABORTED = (10, "aborted")
    OUT_OF_RANGE = (11, "out of range")
    UNIMPLEMENTED = (12, "unimplemented")
    INTERNAL = (13, "internal")
    UNAVAILABLE = (14, "unavailable")
    DATA_LOSS = (15, "data loss")
    UNAUTHENTICATED = (16, "unauthenticated")


CODES = {code.value[0]: code for code in StatusCode}

_HEADER_TO_CODE = {b"%d" % number: code for number, code in CODES.items()}


def parse_status_header(header: bytes) -> StatusCode:
    """Return the status code in a grpc-status header."""
    return _HEADER_TO_CODE.get(header, StatusCode.UNKNOWN)


def number_of(code: Any) -> int:
    """Return the numeric value of an ngrpc, grpcio or integer code. Anything else maps to UNKNOWN."""
    value = getattr(code, "value", code)
    number = value[0] if isinstance(value, tuple) and value else value
    return number if isinstance(number, int) and number in CODES else 2


class RpcError(Exception):
    """A call failed or cannot continue."""


class BaseError(RpcError):
    """A call was used incorrectly."""


class UsageError(BaseError):
    """A misuse such as concurrent reads, or a write to a finished call."""


class AbortError(BaseError):
    """Raised by `context.abort` to exit the handler. The status is already being sent."""


class AioRpcError(RpcError):
    """A call ended with a status other than OK."""

    def __init__(
        self,
        code: StatusCode,
        initial_metadata: Metadata = (),
        trailing_metadata: Metadata = (),
        details: str | None = None,
    ) -> None:
        super().__init__(code, details)
        self._code = code
        self._details = details
        self._initial_metadata = initial_metadata
        self._trailing_metadata = trailing_metadata

    def code(self) -> StatusCode:
        return self._code

    def details(self) -> str | None:
        return self._details

    def initial_metadata(self) -> Metadata:
        return self._initial_metadata

    def trailing_metadata(self) -> Metadata:
        return self._trailing_metadata

    def __str__(self) -> str:
        return f"{self._code.name}: {self._details}"


_UNQUOTED = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


_MESSAGE_HEADER_BYTES_MAX = 7000
"""The size limit for grpc-message. grpcio clients accept 8 KiB of headers, and lose the status beyond
that."""


def message_header(text: str) -> bytes:
    """Encode a status message as a grpc-message header, truncating it if necessary."""
    from urllib.parse import quote_from_bytes  # imported late: commands must start quickly

    header = quote_from_bytes(text[:_MESSAGE_HEADER_BYTES_MAX].encode("utf-8", "replace"), _UNQUOTED).encode()
    if len(header) > _MESSAGE_HEADER_BYTES_MAX:
        header = header[:_MESSAGE_HEADER_BYTES_MAX]
        if b"%" in header[-2:]:
            header = header[: header.rindex(b"%")]
    return header


def message_of(header: bytes) -> str:
    """Decode a grpc-message header."""
    text = header.decode("latin-1")
    if "%" not in text:
        return text
    from urllib.parse import unquote  # imported late: commands must start quickly

    return unquote(text, errors="replace")
