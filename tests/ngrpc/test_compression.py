"""Compressed messages: both encodings, and malformed or hostile data."""

import gzip
import zlib

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ngrpc._http2 import Compressed
from ngrpc.rpc.compression import Compression, CompressionError, compress, decompress

MIB = 1024 * 1024


@pytest.mark.parametrize("encoding", [b"gzip", b"deflate"])
@given(st.binary(max_size=50), st.integers(0, 50))
def test_a_message_comes_back(encoding: bytes, part: bytes, times: int) -> None:
    message = part * times
    packed = compress(message, encoding)
    if type(packed) is Compressed:
        assert len(packed) < len(message)
        assert decompress(packed, encoding, len(message)) == message
    else:
        assert packed is message


def test_encodings_are_those_of_the_standard_tools() -> None:
    text = b"quorum " * 100
    assert gzip.decompress(compress(text, b"gzip")) == text
    assert zlib.decompress(compress(text, b"deflate")) == text
    assert {way.name: int(way) for way in Compression} == {way.name: int(way) for way in grpc.Compression}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("encoding", [b"gzip", b"deflate"])
def test_a_decompression_bomb_is_refused_before_it_fills_the_memory(encoding: bytes) -> None:
    packed = compress(bytes(16 * MIB), encoding)
    assert len(packed) < MIB / 32
    with pytest.raises(CompressionError, match=r"larger than max \(1048576\)") as caught:
        decompress(packed, encoding, MIB)
    assert caught.value.code.name == "RESOURCE_EXHAUSTED"


@pytest.mark.parametrize(
    ("data", "encoding", "text"),
    [
        (gzip.compress(b"x" * 100, mtime=0)[:-9], b"gzip", "is truncated"),
        (b"plain", b"gzip", "failed to decompress"),
        (zlib.compress(b"x"), b"gzip", "failed to decompress"),
        (b"", b"deflate", "is truncated"),
        (b"x", b"snappy", "unsupported grpc-encoding"),
        (b"x", None, "unsupported grpc-encoding"),
    ],
)
def test_data_that_cannot_be_decompressed_is_refused(data: bytes, encoding: bytes | None, text: str) -> None:
    with pytest.raises(CompressionError, match=text):
        decompress(data, encoding, 1000)
