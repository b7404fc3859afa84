"""Compresses and decompresses messages, with gzip or deflate."""

import enum
import zlib

from ngrpc._http2 import Compressed
from ngrpc.status import StatusCode

ACCEPTED = b"identity,deflate,gzip"
"""The value of the grpc-accept-encoding header."""


class Compression(enum.IntEnum):
    """Compression algorithms, with the same names and values as in grpcio."""

    NoCompression = 0
    Deflate = 1
    Gzip = 2


ENCODINGS = {Compression.Deflate: b"deflate", Compression.Gzip: b"gzip"}
"""The grpc-encoding header value for each algorithm."""

_WINDOW_BITS = {b"gzip": zlib.MAX_WBITS | 16, b"deflate": zlib.MAX_WBITS}


class CompressionError(ValueError):
    """A message cannot be decompressed. The code and text become the call's status."""

    def __init__(self, code: StatusCode, text: str) -> None:
        super().__init__(text)
        self.code = code


def compress(message: bytes, encoding: bytes) -> bytes:
    """Compress `message`. Return it unchanged if that would not make it shorter."""
    deflater = zlib.compressobj(wbits=_WINDOW_BITS[encoding])
    data = deflater.compress(message) + deflater.flush()
    return Compressed(data) if len(data) < len(message) else message


def decompress(data: bytes, encoding: bytes | None, bytes_max: int) -> bytes:
    """Decompress a message. Raises CompressionError if it is invalid or exceeds `bytes_max`."""
    bits = _WINDOW_BITS.get(encoding or b"")
    if bits is None:
        text = "received a compressed message with an unsupported grpc-encoding"
        raise CompressionError(StatusCode.UNIMPLEMENTED, text)
    inflater = zlib.decompressobj(bits)
    try:
        message = inflater.decompress(data, bytes_max + 1)
    except zlib.error:
        raise CompressionError(StatusCode.INTERNAL, "failed to decompress a message") from None
    if len(message) > bytes_max:
        text = f"received message larger than max ({bytes_max}) after decompression"
        raise CompressionError(StatusCode.RESOURCE_EXHAUSTED, text)
    if not inflater.eof:
        raise CompressionError(StatusCode.INTERNAL, "the compressed message is truncated")
    return message
