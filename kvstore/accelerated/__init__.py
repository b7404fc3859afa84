"""Optional compiled code for the store. It never changes a result: the Python code is the reference.

    _apply.pyx        applies small commands, answers small reads, and encodes messages (`Routines`)
    _known_keys.pyx   the index of live keys (kvstore.mvcc.known_keys)
    _gather.pyx       reads large values in bulk (kvstore.snapshots.source)

Commands enter only through `apply`. A new kind of command needs no change here. A change to what a put,
delete or txn does must be mirrored in _apply.pyx; tests/kvstore/mvcc/test_compiled_requests.py checks that.
"""

from collections.abc import Iterable, Mapping
from typing import Protocol

from kvstore.commands import CommandKind
from kvstore.results import RESPONSE_TYPES, FirstRevision, PlainOutcome, Result, Revision
from ngrpc.extensions import load
from raft import Command

type Records = dict[bytes, bytes | None]

routines: Routines | None = load("kvstore.accelerated._apply", version=16)
key_index = load("kvstore.accelerated._known_keys", version=5)
bulk_reader = load("kvstore.accelerated._gather", version=2)

_SINGLE_WRITES = frozenset({CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN})


class Routines(Protocol):
    """Type stubs for the functions in _apply.pyx, where they are documented."""

    def write(self, overlay: object, command: bytes, wants_response: bool) -> bytes | Revision | None: ...
    def writes(
        self, overlay: object, command: bytes, wants_responses: bool
    ) -> list[tuple[int, bytes] | Revision] | None: ...
    def puts(self, overlay: object, command: bytes) -> Revision | None: ...
    def txns(self, overlay: object, command: bytes, outcome: type[PlainOutcome]) -> list[Result] | None: ...

    def read(self, db: object, known_keys: object, pending: Records, request: bytes) -> bytes | None: ...
    def keys_of(self, command: bytes) -> list[bytes]: ...
    def check_write(self, kind: int, request: bytes, ops_max: int, reserved: bytes) -> bool | None:
        """Return whether a batchable write is plain; None for any other request."""

    def fill_batch(self, batch: object, records: Records, known_keys: object) -> int: ...
    def changes[T](
        self,
        records: Mapping[bytes, bytes | None],
        prefix: bytes,
        ignored: tuple[bytes, ...],
        change: type[T],
        as_text: bool,
    ) -> list[T]: ...

    def encode_items(self, items: list[tuple[bytes, bytes]]) -> bytes: ...
    def encode_put_event(self, key: bytes, event: bytes, previous: bytes | None) -> bytes: ...
    def encode_batch(self, kind: int, requests: Iterable[bytes]) -> bytes: ...
    def encode_txn(
        self, revisions: Mapping[str, int], puts: Mapping[str, bytes], deletes: Iterable[str]
    ) -> bytes: ...


def apply(overlay: object, command: Command) -> Result | None:
    """Apply a command to a kvstore.mvcc.view.Overlay, as its handler in kvstore.interpreter would.

    Only commands that change single keys, read little and raise no error are handled. For any other, return
    None and change nothing. If the command is not awaited, revisions may replace its responses.
    """
    data = command.data
    if routines is None or not data:
        return None
    kind = data[0]
    if kind in _SINGLE_WRITES:
        result = routines.write(overlay, data, command.is_awaited)
        return RESPONSE_TYPES[kind].FromString(result) if isinstance(result, bytes) else result
    if kind == CommandKind.PUTS:
        first = routines.puts(overlay, data)
        return None if first is None else FirstRevision(first)
    if kind == CommandKind.TXNS:
        return routines.txns(overlay, data, PlainOutcome)
    if kind == CommandKind.WRITES and (results := routines.writes(overlay, data, command.is_awaited)):
        return [
            each if isinstance(each, int) else RESPONSE_TYPES[each[0]].FromString(each[1]) for each in results
        ]
    return None
