"""Client sessions, which make retried writes take effect exactly once (Raft dissertation, section 6.3).

A session has only one write in flight at a time, so the state stores only its latest write: the sequence
number, a fingerprint of the user and the request, and the response. Each write in the log carries a *tag*
with its session id, sequence number and fingerprint. Applying the write compares the tag with the record:

    a higher sequence number            the write is executed, and replaces the record
    the same number and fingerprint     the write is a retry, and gets the stored response
    anything else                       the write is stale, and has no effect

A session begins with its first write. The least recently used sessions are evicted, and must never be
recreated, or a late retry would be executed twice. So a session id starts with a *birth index*: a log index
from before the session's first write. The state stores the highest birth index of any evicted session, called
the *floor*. An unknown session counts as expired unless its birth index is above it. No clock is involved.

The records are written in the same batch as the writes, and are sent in snapshots. Backups leave them out.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from struct import Struct
from typing import Final

from kvstore.commands import CommandKind, encode_command
from kvstore.errors import SESSION_EXPIRED, ApiError, Code, applied_fault
from kvstore.mvcc.keys import META_NUMBER, META_SESSION, META_SESSION_FLOOR
from kvstore.mvcc.view import Overlay
from kvstore.pb.command_pb2 import SessionCommand
from kvstore.pb.rpc_pb2 import DeleteRangeResponse, PutResponse, TxnResponse
from kvstore.results import DeferredDelete, PlainOutcome, Result, WriteResponse

MIB: Final = 1024 * 1024

# None of these limits is configurable: all members must agree on them.
SESSIONS_MAX: Final = 65_536
RESPONSE_BYTES_MAX: Final = 2 * MIB
"""Larger responses are not stored, so a retry learns only that the write was applied."""
SMALL_RESPONSE_BYTES: Final = 256
LARGE_RESPONSES_BYTES_MAX: Final = 32 * MIB
"""Limit on the total size of large stored responses. Beyond it, the oldest are dropped."""

ID_BYTES: Final = 16
TAG_BYTES: Final = 32
"""Tag layout: birth index and random number (together the session id), sequence number, fingerprint. Each is
8 bytes, big endian."""
HEAD_BYTES: Final = 24
"""The size of a record's sequence number, fingerprint and LRU counter, which precede the stored response."""

STORED_TRAILER: Final = "quorumlog-stored"
"""Marks an error as the write's stored response, rather than the failure of one attempt."""

_NOT_STORED, _REVISION, _PLAIN_TXN, _DEFERRED_DELETE, _ERROR, _PUT, _DELETE, _TXN = range(8)
"""The first byte of a stored response. On disk: never renumber."""
_MESSAGES: Final[dict[int, type[WriteResponse]]] = {
    _PUT: PutResponse,
    _DELETE: DeleteRangeResponse,
    _TXN: TxnResponse,
}
_KINDS: Final[dict[type, int]] = {message: kind for kind, message in _MESSAGES.items()}
_NUMBER: Final = Struct(">Bq")


def wrap_in_session(tags: Sequence[bytes], command: bytes) -> bytes:
    """Return the command that applies `command` at most once. A batch has one tag for each request."""
    wrapped = SessionCommand(tags=b"".join(tags), command=command)
    return encode_command(CommandKind.SESSION, wrapped.SerializeToString())


def split_tags(tags: bytes) -> list[bytes]:
    """Return the tags of a SessionCommand, or an empty list if they are malformed."""
    if len(tags) % TAG_BYTES:
        return []
    return [tags[at : at + TAG_BYTES] for at in range(0, len(tags), TAG_BYTES)]


def is_valid_record(record: bytes, value: bytes) -> bool:
    if record == META_SESSION_FLOOR:
        return len(value) == META_NUMBER.size
    has_valid_size = len(record) == len(META_SESSION) + ID_BYTES and len(value) > HEAD_BYTES
    return has_valid_size and record.startswith(META_SESSION) and value[HEAD_BYTES] <= _TXN


class Sessions:
    """In-memory copy of a state's session records, least recently used first."""

    def __init__(self, records: Iterable[tuple[bytes, bytes]] = (), floor: bytes | None = None) -> None:
        self._records = OrderedDict(sorted(records, key=lambda item: item[1][ID_BYTES:HEAD_BYTES]))
        self._floor = floor or META_NUMBER.pack(0)
        newest = next(reversed(self._records.values()), bytes(HEAD_BYTES))
        self._counter: int = META_NUMBER.unpack_from(newest, ID_BYTES)[0]
        self._large = OrderedDict(
            (name, len(value)) for name, value in self._records.items() if _is_large(value)
        )
        self._large_bytes = sum(self._large.values())
        self.retries = 0
        """Number of writes served from a stored response since this state was opened."""

    def __len__(self) -> int:
        return len(self._records)

    @property
    def floor(self) -> int:
        """The highest birth index of an evicted session."""
        return int.from_bytes(self._floor)

    def are_new(self, tags: Sequence[bytes], index: int) -> bool:
        """Whether all these writes, in log entry `index`, are new and should be executed."""
        records, floor, current_index = self._records, self._floor, META_NUMBER.pack(index)
        for tag in tags:
            stored = records.get(META_SESSION + tag[:ID_BYTES])
            if not (floor < tag[:8] < current_index if stored is None else tag[16:24] > stored[:8]):
                return False
        return len(tags) == 1 or len({tag[:ID_BYTES] for tag in tags}) == len(tags)

    def stored_response(self, tag: bytes) -> Result:
        """Return the stored result for a retried write, or SESSION_EXPIRED for a stale one."""
        stored = self._records.get(META_SESSION + tag[:ID_BYTES])
        if stored is None or stored[:16] != tag[ID_BYTES:]:
            return SESSION_EXPIRED.error()
        self.retries += 1
        return _decode(stored[HEAD_BYTES:])

    def record(self, state: Overlay, tag: bytes, result: Result) -> Result:
        """Store the result of a write that was executed, and return it for its caller."""
        name, records = META_SESSION + tag[:ID_BYTES], self._records
        self._counter += 1
        response = _NUMBER.pack(_REVISION, result) if type(result) is int else _encode(result)
        records[name] = value = tag[ID_BYTES:] + META_NUMBER.pack(self._counter) + response
        records.move_to_end(name)
        state.set(name, value)
        if self._large or len(response) > SMALL_RESPONSE_BYTES:
            self._limit_responses(state, name, value)
        if len(records) > SESSIONS_MAX:
            self._evict(state)
        return _decode(response) if isinstance(result, ApiError) else result

    def _limit_responses(self, state: Overlay, name: bytes, value: bytes) -> None:
        self._large_bytes -= self._large.pop(name, 0)
        if _is_large(value):
            self._large[name] = len(value)
            self._large_bytes += len(value)
        while self._large_bytes > LARGE_RESPONSES_BYTES_MAX:
            oldest, size_bytes = self._large.popitem(last=False)
            self._large_bytes -= size_bytes
            self._records[oldest] = stripped = self._records[oldest][:HEAD_BYTES] + bytes([_NOT_STORED])
            state.set(oldest, stripped)

    def _evict(self, state: Overlay) -> None:
        name, _ = self._records.popitem(last=False)
        self._large_bytes -= self._large.pop(name, 0)
        self._floor = max(self._floor, name[len(META_SESSION) :][:8])
        state.set(name, None)
        state.set(META_SESSION_FLOOR, self._floor)


def _is_large(value: bytes) -> bool:
    return len(value) > HEAD_BYTES + SMALL_RESPONSE_BYTES


def _encode(result: Result) -> bytes:
    if isinstance(result, PlainOutcome):
        return _NUMBER.pack(_PLAIN_TXN, result.before) + result.outcomes
    if isinstance(result, DeferredDelete):
        return _NUMBER.pack(_DEFERRED_DELETE, result.revision)
    if isinstance(result, ApiError):
        return _NUMBER.pack(_ERROR, result.code) + result.message.encode()
    assert isinstance(result, WriteResponse)
    if result.ByteSize() > RESPONSE_BYTES_MAX:
        return bytes([_NOT_STORED])
    return bytes([_KINDS[type(result)]]) + result.SerializeToString()


def _decode(response: bytes) -> Result:
    kind = response[0]
    if kind == _NOT_STORED:
        return applied_fault("an earlier attempt was applied, but its response was too large to store")
    if kind in _MESSAGES:
        return _MESSAGES[kind].FromString(response[1:])
    number, rest = _NUMBER.unpack_from(response)[1], response[_NUMBER.size :]
    if kind == _PLAIN_TXN:
        return PlainOutcome(number, rest).response()
    if kind == _ERROR:
        return ApiError(Code(number), rest.decode(), trailers=((STORED_TRAILER, "true"),))
    return DeferredDelete(number) if kind == _DEFERRED_DELETE else number
