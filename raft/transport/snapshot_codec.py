"""Encodes and decodes the frames in which a snapshot travels (proto/raft/pb/peer.proto, SnapshotFrame).

Decoding is as strict as for messages: malformed data raises CodecError before any of it is used. Frames of an
unknown kind are errors, too: no frame of a snapshot may be lost, so none can be skipped.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from struct import Struct
from typing import Any, Final

from google.protobuf.message import DecodeError
from zlib_ng.zlib_ng import crc32

from raft.core.membership_codec import MEMBERSHIP_BYTES_MAX, encode_membership
from raft.core.term_history import TERMS_MAX, TermHistory, TermStart
from raft.core.types import LogIndex, SnapshotMeta
from raft.pb import peer_pb2 as pb
from raft.transport.codec import TERM_MAX, CodecError, decode_configuration
from raft.transport.interface import (
    PIPE_FRAME_BYTES_MAX,
    SNAPSHOT_CHUNK_BYTES_MAX,
    SNAPSHOT_POSITION_BYTES_MAX,
)

INDEX_MAX: Final[LogIndex] = 1 << 62
"""Logs never reach this index. A larger, corrupt index could make the next index overflow 64 bits."""

TEXT_CHARS_MAX: Final = 1000
"""Limit for the text of a result. Longer ones are truncated."""

_NUMBER: Final = Struct("<Q")
_TERM_START: Final = Struct("<QQI")


class Outcome(IntEnum):
    """The result of sending a snapshot. These numbers are on the wire: never change them."""

    INSTALLED = 0
    NOT_NEEDED = 1
    """The receiver's log already contains more."""
    BUSY = 2
    """The receiver is receiving another snapshot."""
    DAMAGED = 3
    """The pieces did not fit together. Start again."""
    FAILED = 4
    """The receiver could not store it."""


@dataclass(frozen=True, slots=True)
class SnapshotHeader:
    """The sender's first frame."""

    snapshot_id: int
    """A random id for this snapshot. A resumed transfer must have the same id."""
    meta: SnapshotMeta
    terms: tuple[TermStart, ...] = ()
    """The terms in the sender's log up to the snapshot."""

    @property
    def history(self) -> TermHistory:
        return TermHistory(self.meta.index, self.terms)


@dataclass(frozen=True, slots=True)
class SnapshotAccept:
    """The receiver's first frame if it accepts the snapshot. It says where to resume."""

    number: int
    """The number of the last piece that the receiver has, or 0."""
    position: bytes
    """The position of that piece."""


@dataclass(frozen=True, slots=True)
class SnapshotPiece:
    """A chunk, numbered from 1. A piece without data is a keepalive, and repeats the previous position."""

    number: int
    position: bytes
    data: bytes


@dataclass(frozen=True, slots=True)
class SnapshotEnd:
    """The sender's last frame: the total of all pieces, including those of earlier attempts."""

    pieces: int
    data_bytes: int


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    """The receiver's last frame."""

    outcome: Outcome
    text: str


type Frame = SnapshotHeader | SnapshotAccept | SnapshotPiece | SnapshotEnd | SnapshotResult


# Encoding -----------------------------------------------------------------------------------------


def encode(frame: Frame) -> bytes:
    """Encode a frame for a pipe. Raises CodecError for a piece or a position that no member would accept."""
    field, make = _ENCODERS[type(frame)]
    body = {field: make(frame)}
    return pb.SnapshotFrame(**body).SerializeToString()


def _encode_header(frame: SnapshotHeader) -> pb.SnapshotHeader:
    meta = frame.meta
    return pb.SnapshotHeader(
        snapshot_id=frame.snapshot_id,
        index=meta.index,
        term=meta.term,
        membership=encode_membership(meta.membership),
        terms=b"".join(_TERM_START.pack(*start) for start in frame.terms),
    )


def _encode_accept(frame: SnapshotAccept) -> pb.SnapshotAccept:
    _check_position(frame.position)
    return pb.SnapshotAccept(number=frame.number, position=frame.position)


def _encode_piece(frame: SnapshotPiece) -> pb.SnapshotPiece:
    _check_position(frame.position)
    _check_data(frame.data)
    crc = _crc(frame.number, frame.position, frame.data)
    return pb.SnapshotPiece(number=frame.number, position=frame.position, data=frame.data, crc=crc)


def _encode_result(frame: SnapshotResult) -> pb.SnapshotResult:
    # The text of an error may quote a file name that is not UTF-8.
    text = frame.text[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return pb.SnapshotResult(outcome=int(frame.outcome), text=text)  # type: ignore[arg-type]  # enums are ints


_ENCODERS: Final[dict[type, tuple[str, Callable[[Any], Any]]]] = {
    SnapshotHeader: ("header", _encode_header),
    SnapshotAccept: ("accept", _encode_accept),
    SnapshotPiece: ("piece", _encode_piece),
    SnapshotEnd: ("end", lambda x: pb.SnapshotEnd(pieces=x.pieces, data_bytes=x.data_bytes)),
    SnapshotResult: ("result", _encode_result),
}


# Decoding -----------------------------------------------------------------------------------------


SMALL_FRAME_BYTES_MAX: Final = 64 * 1024
"""Limit for frames without a position or a configuration."""
HEADER_FRAME_BYTES_MAX: Final = SMALL_FRAME_BYTES_MAX + MEMBERSHIP_BYTES_MAX


def _tag(field_number: int) -> int:
    return field_number << 3 | 2


_BYTES_MAX: Final = {
    _tag(pb.SnapshotFrame.HEADER_FIELD_NUMBER): HEADER_FRAME_BYTES_MAX,
    _tag(pb.SnapshotFrame.PIECE_FIELD_NUMBER): PIPE_FRAME_BYTES_MAX,
    _tag(pb.SnapshotFrame.ACCEPT_FIELD_NUMBER): PIPE_FRAME_BYTES_MAX,
}


def decode(data: bytes) -> Frame:
    """Decode a snapshot frame. Raises CodecError."""
    if len(data) > PIPE_FRAME_BYTES_MAX:
        raise CodecError(f"a frame of {len(data)} bytes; the limit is {PIPE_FRAME_BYTES_MAX}")
    bytes_max = _BYTES_MAX.get(data[0], SMALL_FRAME_BYTES_MAX) if data else SMALL_FRAME_BYTES_MAX
    if len(data) > bytes_max:
        # Check before parsing: a large frame with many small parts would block the event loop for seconds.
        raise CodecError(f"a frame of {len(data)} bytes; the limit for its kind is {bytes_max}")
    try:
        frame = pb.SnapshotFrame.FromString(data)
    except DecodeError as error:
        raise CodecError("not a frame of a snapshot") from error
    kind = frame.WhichOneof("body")
    if kind is None:
        raise CodecError("unknown kind of snapshot frame")
    try:
        return _DECODERS[kind](getattr(frame, kind))
    except CodecError:
        raise
    except ValueError as error:
        raise CodecError(f"bad snapshot {kind}: {error}") from error


def _decode_header(body: pb.SnapshotHeader) -> SnapshotHeader:
    if not 1 <= body.index <= INDEX_MAX:
        raise CodecError(f"snapshot index {body.index} is out of range")
    if not 1 <= body.term <= TERM_MAX:
        raise CodecError(f"snapshot term {body.term} is out of range")
    membership = decode_configuration(body.membership)
    meta = SnapshotMeta(body.index, body.term, membership)
    return SnapshotHeader(body.snapshot_id, meta, _decode_terms(body.terms, meta))


def _decode_terms(data: bytes, meta: SnapshotMeta) -> tuple[TermStart, ...]:
    if len(data) % _TERM_START.size or len(data) > TERMS_MAX * _TERM_START.size:
        raise CodecError(f"snapshot term history has an invalid size: {len(data)} bytes")
    starts = tuple(map(TermStart._make, _TERM_START.iter_unpack(data)))
    previous = TermStart(0, 0, 0)
    for start in starts:
        if not (previous.index < start.index <= meta.index and previous.term < start.term <= meta.term):
            raise CodecError(f"snapshot term history is invalid: term {start.term} begins at {start.index}")
        previous = start
    return starts


def _decode_accept(body: pb.SnapshotAccept) -> SnapshotAccept:
    _check_position(body.position)
    if body.position and not body.number:
        raise CodecError("a position without a piece number")
    return SnapshotAccept(body.number, body.position)


def _decode_piece(body: pb.SnapshotPiece) -> SnapshotPiece:
    if not body.number:
        raise CodecError("a piece without a number")
    _check_position(body.position)
    _check_data(body.data)
    if body.crc != _crc(body.number, body.position, body.data):
        raise CodecError(f"the checksum of piece {body.number} is wrong")
    return SnapshotPiece(body.number, body.position, body.data)


_DECODERS: Final[dict[str, Callable[[Any], Frame]]] = {
    "header": _decode_header,
    "accept": _decode_accept,
    "piece": _decode_piece,
    "end": lambda x: SnapshotEnd(x.pieces, x.data_bytes),
    "result": lambda x: SnapshotResult(Outcome(x.outcome), x.text[:TEXT_CHARS_MAX]),
}


def _check_position(position: bytes) -> None:
    if len(position) > SNAPSHOT_POSITION_BYTES_MAX:
        raise CodecError(f"a position of {len(position)} bytes; the limit is {SNAPSHOT_POSITION_BYTES_MAX}")


def _check_data(data: bytes) -> None:
    if len(data) > SNAPSHOT_CHUNK_BYTES_MAX:
        raise CodecError(f"a piece of {len(data)} bytes; the limit is {SNAPSHOT_CHUNK_BYTES_MAX}")


def _crc(number: int, position: bytes, data: bytes) -> int:
    return crc32(data, crc32(position, crc32(_NUMBER.pack(number))))
