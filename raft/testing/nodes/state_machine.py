"""The replicated state machine of the simulator: a few keys with integer values.

Every write has a unique number, which is also the value that it puts. A value therefore identifies its write,
and a read can be compared with the log without guessing.
"""

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from raft.common.origin import ORIGIN
from raft.core.types import LogIndex
from raft.runtime.state_machine import Command, SnapshotChunk, SnapshotSink

_WRITE = struct.Struct("<QBBQ")
_STATE = struct.Struct("<QI")
_PAIR = struct.Struct("<QQ")

CHUNK_BYTES = 8
"""Default chunk size of a snapshot: a state of three keys takes eight chunks."""

ABSENT = 0
"""The value of a key that was never written."""


class Origin(NamedTuple):
    """The runtime's header that precedes a command and identifies its proposer."""

    run_id: int
    sequence: int


class WriteKind(IntEnum):
    PUT = 0
    COMPARE_AND_PUT = 1


class Write(NamedTuple):
    """One write as stored in the log. `number` is the value that it puts, and is never used twice."""

    number: int
    kind: int
    key: int
    expected: int
    """A compare-and-put writes only if this is the key's value."""


class WriteResult(NamedTuple):
    applied: bool
    before: int
    """The key's value before the write."""


def decode_origin(data: bytes) -> Origin:
    return Origin(*ORIGIN.unpack_from(data))


def encode_write(write: Write, padding: bytes = b"") -> bytes:
    """Return a command: the write, and meaningless padding."""
    return _WRITE.pack(*write) + padding


def decode_payload(data: bytes) -> tuple[Origin, Write]:
    return Origin(*ORIGIN.unpack_from(data)), decode_write(data, ORIGIN.size)


def decode_write(data: bytes, offset: int = 0) -> Write:
    return Write(*_WRITE.unpack_from(data, offset))


class DurableState:
    """A machine's on-disk state, which survives the process. A flush replaces all of it."""

    __slots__ = ("index", "state")

    def __init__(self) -> None:
        self.state: dict[int, int] = {}
        self.index: LogIndex = 0

    def put(self, state: dict[int, int], index: LogIndex) -> None:
        self.state, self.index = dict(state), index


class KeyValueMachine:
    """An in-memory SnapshotMachine that flushes to a DurableState."""

    def __init__(self, durable_state: DurableState, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._durable_state = durable_state
        self._chunk_bytes = chunk_bytes
        self.state: dict[int, int] = dict(durable_state.state)
        self._applied_index = durable_state.index

    @property
    def applied_index(self) -> LogIndex:
        return self._applied_index

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        results = [self._apply_one(decode_write(command.data)) for command in commands]
        self._applied_index = applied_index
        return results

    def _apply_one(self, write: Write) -> WriteResult:
        before = self.state.get(write.key, ABSENT)
        if write.kind == WriteKind.COMPARE_AND_PUT and before != write.expected:
            return WriteResult(False, before)
        self.state[write.key] = write.number
        return WriteResult(True, before)

    def read(self, key: int) -> int:
        return self.state.get(key, ABSENT)

    def flush_wanted(self) -> bool:
        return self._applied_index > self._durable_state.index

    def flush(self) -> LogIndex:
        self._durable_state.put(self.state, self._applied_index)
        return self._applied_index

    def close(self) -> None:
        """Do nothing: no resource is held."""

    def open_snapshot(self) -> KeyValueSource:
        return KeyValueSource(self.state, self._applied_index, self._chunk_bytes)

    def begin_restore(self) -> KeyValueSink:
        return KeyValueSink(self._durable_state)

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        if self._durable_state.index != index:
            raise AssertionError(f"restored a state at {self._durable_state.index}, expected {index}")
        self.state = dict(self._durable_state.state)
        self._applied_index = index


class KeyValueSource:
    """An outgoing snapshot, in chunks so small that even two keys need many."""

    def __init__(self, state: dict[int, int], index: LogIndex, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.index = index
        self._chunk_bytes = chunk_bytes
        pairs = [_PAIR.pack(*pair) for pair in sorted(state.items())]
        self._data = _STATE.pack(index, len(pairs)) + b"".join(pairs)

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        start = int.from_bytes(after, "little") if after is not None else 0
        for begin in range(start, len(self._data), self._chunk_bytes):
            end = min(begin + self._chunk_bytes, len(self._data))
            yield SnapshotChunk(self._data[begin:end], end.to_bytes(4, "little"))

    def close(self) -> None:
        """Do nothing: no resource is held."""


class KeyValueSink:
    """An incoming snapshot. It does not survive a crash until it is committed."""

    def __init__(self, durable_state: DurableState) -> None:
        self._durable_state = durable_state
        self._data = b""
        self._built: tuple[dict[int, int], LogIndex] | None = None

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        if len(self._data) < _STATE.size:
            raise ValueError("the snapshot is truncated")
        index, count = _STATE.unpack_from(self._data)
        if len(self._data) != _STATE.size + count * _PAIR.size:
            raise ValueError(f"snapshot size {len(self._data)} does not match its {count} keys")
        self._built = dict(_PAIR.iter_unpack(self._data[_STATE.size :])), index

    def commit(self) -> None:
        if self._built is None:
            raise AssertionError("commit was called before finish")
        self._durable_state.put(*self._built)

    def discard(self) -> None:
        self._built = None
