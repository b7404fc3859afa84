"""JsonMachine: a state machine made of one function and a small state of plain data.

The state is in memory. Its JSON image serves as the file on disk, as the snapshot for other members, and as
the point to roll back to when a command fails halfway.

A member that has restarted must behave exactly like one that has not. So the state may hold only what
survives a round trip through JSON: after a restart, a tuple would be a list, and a defaultdict a dict.
"""

from __future__ import annotations

import copy
import hashlib
import inspect
import json
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from threading import Lock
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar
from zlib import crc32

from raft.core.errors import StorageError
from raft.core.types import LogIndex
from raft.runtime.applier import StateMachineError
from raft.runtime.state_machine import SNAPSHOT_CHUNK_BYTES, Command, SnapshotChunk, SnapshotSink
from raft.storage.disk import OsDisk, write_file
from raft.storage.errors import FormatTooNew, os_reason

logger = logging.getLogger(__name__)

S = TypeVar("S")

CommandData: TypeAlias = bytes | list[Any] | tuple[Any, ...] | dict[str, Any]
"""What can be proposed. All but bytes becomes JSON."""

FILE_NAME: Final = "state.json"
FORMAT_VERSION: Final = 1

COMMAND_DEPTH_MAX: Final = 100
"""How deep the lists and dicts of a command may be nested. Python's own limit depends on where a command is
read, so one member could apply what another cannot."""

_TOO_DEEP: Final = f"the command is nested deeper than {COMMAND_DEPTH_MAX} levels"
_STRING_OR_BRACKET: Final = re.compile(rb'"(?:[^"\\]|\\.)*"|[][{}]', re.DOTALL)

COMMAND_OVERHEAD_BYTES: Final = 256
"""What a command costs besides its bytes: memory, and time to replay it."""

KEPT_BYTES_MAX: Final = 1024 * 1024
"""The limit for commands kept since the last image: at least 4,000 small ones. They are replayed at startup,
and after a command fails. If the state is larger, they may reach twice its size, so that images remain the
smaller part of the work."""

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_STRINGS: Final = frozenset({str})
_CONTAINERS: Final = frozenset({dict, list})


def encode_command(command: object) -> bytes:
    """Encode a command for the log: bytes as they are, a list or a dict as JSON. Raises TypeError,
    ValueError."""
    if isinstance(command, bytes | bytearray | memoryview):
        return bytes(command)
    if not isinstance(command, list | tuple | dict):
        raise TypeError(f"a command is bytes, a list or a dict, not {type(command).__name__}")
    try:
        data = json.dumps(command, separators=(",", ":")).encode()
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    if _is_too_deep(data):
        raise ValueError(_TOO_DEEP)
    return data


def _decode_command(data: bytes) -> Any:
    """Decode a command. Raises ValueError deterministically: at all members, or at none."""
    if _is_too_deep(data):
        raise ValueError(_TOO_DEEP)
    try:
        # Only as UTF-8. In UTF-16, which `json` also accepts, quotes are encoded differently, and the depth
        # check would be wrong.
        return json.loads(data.decode("utf-8-sig"))
    except ValueError:
        raise ValueError("the command is not JSON") from None


def _is_too_deep(data: bytes) -> bool:
    if data.count(b"[") + data.count(b"{") <= COMMAND_DEPTH_MAX:
        return False
    depth = 0
    for token in _STRING_OR_BRACKET.findall(data):
        if token in b"[{":
            depth += 1
            if depth > COMMAND_DEPTH_MAX:
                return True
        elif token in b"]}":
            depth -= 1
    return False


class _Image(NamedTuple):
    """The state at one index."""

    applied_index: LogIndex
    text: bytes

    def pack(self) -> bytes:
        header = {"format": FORMAT_VERSION, "applied_index": self.applied_index, "crc32": crc32(self.text)}
        return json.dumps(header).encode() + b"\n" + self.text


def _unpack(data: bytes, path: str) -> _Image:
    """Raises FormatTooNew; ValueError if this is not an image, or a damaged one."""
    first, _, text = data.partition(b"\n")
    header = json.loads(first)
    if not isinstance(header, dict) or not isinstance(header.get("format"), int):
        raise ValueError("not a state")
    if header["format"] > FORMAT_VERSION:
        raise FormatTooNew(path, header["format"], FORMAT_VERSION)
    index = header.get("applied_index")
    if header.get("crc32") != crc32(text) or not isinstance(index, int):
        raise ValueError("the checksum is wrong")
    return _Image(index, text)


class JsonMachine(Generic[S]):
    """A ready-made raft.SnapshotMachine: it calls `apply(state, command)` for each command, and handles
    persistence and snapshots itself.

    `apply` must be deterministic: it may depend only on its two arguments. It changes the state in place, and
    its return value is the result of `propose`. If it raises an exception, the caller of `propose` gets that,
    and the state is rolled back, which takes as long as reading the whole state. An exception that `apply`
    returns is also raised to the caller, without that cost.

    `state` is the initial state of a new cluster: a dict or a list that contains only dicts with string keys,
    lists, str, int, float, bool and None, with no dict or list referenced twice. If `apply` puts anything
    else into it, the node stops.
    """

    def __init__(self, apply: Callable[[S, Any], object], state: S) -> None:
        if type(state) not in (dict, list):
            raise TypeError("the state must be a dict or a list, so that apply can change it")
        if inspect.iscoroutinefunction(apply):
            raise TypeError("apply must not be async: a command must take effect atomically")
        self._function = apply
        self._path = ""
        self._lock = Lock()
        """Held while the state is changed, or written as JSON by the thread of `flush`."""
        self._is_interrupted = False
        """Whether `apply` was interrupted, for example by a MemoryError. The state then corresponds to no
        index, and a `flush` that has waited for the lock must not write it."""
        self._first_image = _Image(0, _encode_state(state))
        self._flush_after_bytes = 1
        self._use(self._first_image)

    @property
    def state(self) -> S:
        """The state as of `applied_index`. Treat it as read-only, and do not keep it across an await: it may
        be replaced by another object."""
        return self._state

    @property
    def applied_index(self) -> LogIndex:
        return self._applied_index

    def digest(self) -> str:
        """Return a hash of the state. Members at the same `applied_index` have the same one."""
        return hashlib.sha256(_encode_state(self._state)).hexdigest()

    def use_directory(self, path: str) -> None:
        """Load the state that an earlier process saved in this directory."""
        self._path = f"{path}/{FILE_NAME}"
        image = self._first_image
        try:
            with open(self._path, "rb") as file:
                image = _unpack(file.read(), self._path)
        except FileNotFoundError:
            pass
        except OSError as error:
            raise StorageError(f"the state cannot be read: {os_reason(error, self._path)}") from error
        except ValueError as error:
            # The log still has everything, or another member sends its state.
            logger.warning("%s cannot be used: %s", self._path, error)
        self._use(image)

    def _use(self, image: _Image) -> None:
        self._state: S = json.loads(image.text)
        self._applied_index = image.applied_index
        self._image = image
        self._kept: list[bytes] = []
        """The commands since the image that took effect."""
        self._kept_bytes = 0

    # Commands

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        with self._lock:
            self._is_interrupted = True
            results = [self._apply_one(command) for command in commands]
            self._applied_index = applied_index
            self._is_interrupted = False
        return results

    def _apply_one(self, command: Command) -> object:
        try:
            decoded = _decode_command(command.data)
        except ValueError as error:
            return error
        try:
            result = self._function(self._state, decoded)
        except (MemoryError, RecursionError):
            raise  # the other members may have had more memory
        except Exception as error:
            self._roll_back(command.index)
            return error
        self._kept.append(command.data)
        self._kept_bytes += len(command.data) + COMMAND_OVERHEAD_BYTES
        if type(result) in _SCALARS or isinstance(result, Exception) or not command.is_awaited:
            return result
        try:
            return copy.deepcopy(result)  # it may be a part of the state, which the next command changes
        except Exception:  # never fatal: the other members do not copy this result, and keep running
            kind = type(result).__name__
            return TypeError(f"the command was applied, but its result, a {kind}, cannot be copied")

    def _roll_back(self, index: LogIndex) -> None:
        """Return to the state before the command at `index`, which raised, and may have changed a part of
        it."""
        self._state = json.loads(self._image.text)
        for data in self._kept:
            self._function(self._state, _decode_command(data))
        if self._kept_bytes > len(self._image.text):
            self._renew_image(index)  # makes the next rollback faster

    # Durability

    def flush_wanted(self) -> bool:
        return self._kept_bytes >= max(self._flush_after_bytes, 2 * len(self._image.text))

    def flush(self) -> LogIndex:
        if not self._path:
            return 0
        image = self._take_image()
        # The first flushes come early, to find out soon if the state is not plain data.
        self._flush_after_bytes = min(4 * self._flush_after_bytes, KEPT_BYTES_MAX)
        _write(f"{self._path}.new", image)
        _rename(f"{self._path}.new", self._path)
        return image.applied_index

    def _take_image(self) -> _Image:
        with self._lock:
            if self._is_interrupted:
                raise StateMachineError("the state corresponds to no log index: a command was interrupted")
            if self._image.applied_index != self._applied_index:
                self._renew_image(self._applied_index)
            return self._image

    def _renew_image(self, index: LogIndex) -> None:
        self._image = _Image(index, _encode_state(self._state))
        self._kept, self._kept_bytes = [], 0

    def close(self) -> None:
        pass

    # Snapshots

    def open_snapshot(self) -> _Source:
        return _Source(self._take_image())

    def begin_restore(self) -> _Sink:
        return _Sink(self._path)

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        assert isinstance(sink, _Sink) and sink.image.applied_index == index
        self._use(sink.image)


def _encode_state(state: object) -> bytes:
    """Encode the state. Raises StateMachineError unless it survives a round trip through JSON."""
    try:
        text = json.dumps(state, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise StateMachineError(f"the state is not plain data: {error}") from None
    containers: list[int] = []
    level: list[Any] = [state]
    while level:
        inner: list[Any] = []
        for value in level:
            containers.append(id(value))
            if type(value) is dict and not _STRINGS.issuperset(map(type, value)):
                raise StateMachineError("the state has a dict with a key that is not a string")
            members = value.values() if type(value) is dict else value
            if kinds := set(map(type, members)) - _SCALARS:
                for wrong in kinds - _CONTAINERS:
                    raise StateMachineError(
                        f"the state has a {wrong.__name__}, which would be another type after a restart"
                    )
                inner += [member for member in members if type(member) in _CONTAINERS]
        level = inner
    if len(set(containers)) != len(containers):
        raise StateMachineError(
            "the state has the same list or dict in two places, which would be two after a restart: copy it"
        )
    return text


class _Source:
    """An outgoing snapshot. The position of a chunk is its end offset."""

    def __init__(self, image: _Image) -> None:
        self.index = image.applied_index
        self._data = image.pack()

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        for start in range(int(after or b"0"), len(self._data), SNAPSHOT_CHUNK_BYTES):
            end = min(start + SNAPSHOT_CHUNK_BYTES, len(self._data))
            yield SnapshotChunk(self._data[start:end], str(end).encode())

    def close(self) -> None:
        self._data = b""


class _Sink:
    """An incoming snapshot. It is small, so it is buffered in memory until it is complete."""

    image: _Image

    def __init__(self, path: str) -> None:
        self._path = path
        self._incoming = f"{path}.incoming"
        self._data = bytearray()
        self.discard()

    def write(self, data: bytes) -> None:
        self._data += data

    def finish(self) -> None:
        self.image = _unpack(bytes(self._data), self._path)
        _write(self._incoming, self.image)

    @property
    def index(self) -> LogIndex:
        return self.image.applied_index

    def commit(self) -> None:
        _rename(self._incoming, self._path)

    def discard(self) -> None:
        self._data.clear()
        with suppress(OSError):
            OsDisk().unlink(self._incoming)


def _write(path: str, image: _Image) -> None:
    write_file(OsDisk(), path, image.pack())


def _rename(path: str, target: str) -> None:
    disk = OsDisk()
    disk.rename(path, target)
    disk.sync_directory(target.rpartition("/")[0])
