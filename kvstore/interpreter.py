"""Interprets committed commands: each becomes changes in an overlay, and a result for its caller.

Every member must get the same changes and the same result. So both depend only on the state and the command,
and a command that is invalid returns an error instead of raising it. store.py writes the overlay to LevelDB.

The most frequent commands first try the compiled code (`txn.compiled`), which has the same effect as the
Python code in kvstore.mvcc.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from itertools import count, repeat
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from google.protobuf.message import DecodeError

from kvstore.auth import commands as auth_commands
from kvstore.auth.state import Auth
from kvstore.commands import FIRST_KINDS_MAX, KIND_BYTES, KINDS_MAX, CommandKind
from kvstore.errors import COMPACTED, FUTURE_REVISION, INVALID_COMMAND, KEY_NOT_PROVIDED, ApiError
from kvstore.mvcc import alarms, leases, txn
from kvstore.mvcc.alarms import Alarm
from kvstore.mvcc.deletes import delete
from kvstore.mvcc.keys import (
    META_AUTH,
    member_meta,
)
from kvstore.mvcc.sessions import Sessions, split_tags
from kvstore.mvcc.view import Overlay
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import LeaseCommand, PublishRequest, PutsRequest, SessionCommand, WritesRequest
from kvstore.pb.rpc_pb2 import AlarmRequest, CompactionRequest, DeleteRangeRequest, PutRequest, TxnRequest
from kvstore.slices import Sliced, run_at_once
from kvstore.validation import OPS_UNLIMITED, check_delete_range, check_txn, check_txn_ops, is_plain_put
from raft import Command

T = TypeVar("T")

Applying: TypeAlias = Generator[float | None, None, T]
"""Like Sliced, but it may also yield a delay in seconds."""

_SINGLE_WRITES = (CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN, CommandKind.OVERLAPPING_TXN)


class SlicedCommand(NamedTuple):
    """A validated command that may yield, and has not started yet."""

    work: Callable[[Overlay], Applying[object]]
    needs_empty_overlay: bool
    """True if it may delete a range or reads the whole state."""


class StoreView(Protocol):
    """What commands use of the store, besides their overlay."""

    auth: Auth
    alarms: frozenset[Alarm]
    lease_counts: leases.LeaseCounts
    on_comparison: Callable[[int], None] | None
    published_at: dict[int, int]
    sessions: Sessions

    @property
    def written_bytes(self) -> int: ...

    def raise_format(self, state: Overlay) -> None: ...


class Interpreter:
    def __init__(
        self,
        store: StoreView,
        *,
        finish: Callable[[Overlay, SlicedCommand], Applying[object]],
        with_values: Callable[[Callable[[], Any]], Applying[Any]],
        unknown_kind: Callable[[int], Exception],
    ) -> None:
        """`finish` runs a command that may yield. `with_values` repeats an attempt until it meets no damaged
        value. `unknown_kind` stops the store at a command of a later release, and returns the error."""
        self._store = store
        self._finish = finish
        self._with_values = with_values
        self._unknown_kind = unknown_kind

    def apply(self, overlay: Overlay, command: Command) -> object:
        """Apply one command and return its result, or the remaining work if that may take long."""
        data = command.data
        kind = data[0] if data else 0
        # Kinds up to TXN are the single writes: PUT, DELETE_RANGE and TXN.
        if kind <= CommandKind.TXN and (result := txn.compiled_write(overlay, command)) is not None:
            return result
        if kind == CommandKind.WRITES:
            return txn.compiled_writes(overlay, command) or SlicedCommand(
                lambda overlay: self._apply_writes(overlay, command), needs_empty_overlay=False
            )
        if kind == CommandKind.SESSION:
            return self._apply_in_sessions(overlay, command)
        if kind == CommandKind.PUTS:
            return self._apply_puts(overlay, data)
        if kind == CommandKind.TXNS:
            try:
                return txn.txns(overlay, data)
            except DecodeError:
                return INVALID_COMMAND.error()
        result = self._apply_request(overlay, kind, data[KIND_BYTES:])
        if not isinstance(result, SlicedCommand):
            overlay.end_command()
        return result

    def _apply_request(self, overlay: Overlay, kind: int, body: bytes) -> object:
        """Like `apply`, for a command that the compiled fast path has not handled. An invalid command
        returns an error instead of raising it."""
        try:
            if kind == CommandKind.PUT:
                put_request = PutRequest.FromString(body)
                if not put_request.key:
                    raise KEY_NOT_PROVIDED.error()
                answer = txn.put(overlay, put_request)
                return overlay.base_revision + 1 if answer is None else answer
            if kind == CommandKind.TXN:
                txn_request = TxnRequest.FromString(body)
                is_short = len(txn_request.success) <= txn.PUTS_AT_ONCE
                if is_short and (outcome := txn.plain_txn(overlay, txn_request)):
                    return outcome.response()
                # Validate again: an empty key in the state could never be removed. The number of ops is not
                # checked, because that limit is a per-member setting.
                check_txn(txn_request, OPS_UNLIMITED)
                return SlicedCommand(
                    lambda overlay: txn.txn(overlay, txn_request), txn.deletes_range(txn_request)
                )
            if kind == CommandKind.OVERLAPPING_TXN:
                txn_request = TxnRequest.FromString(body)
                check_txn_ops(txn_request, OPS_UNLIMITED)
                return SlicedCommand(lambda overlay: txn.txn(overlay, txn_request), needs_empty_overlay=True)
            if kind == CommandKind.DELETE_RANGE:
                delete_request = DeleteRangeRequest.FromString(body)
                check_delete_range(delete_request)
                return SlicedCommand(
                    lambda overlay: delete(overlay, delete_request), bool(delete_request.range_end)
                )
            if kind == CommandKind.PUBLISH:
                published = PublishRequest.FromString(body)
                return SlicedCommand(
                    lambda overlay: self._publish(overlay, published, body),
                    needs_empty_overlay=bool(published.comparison and self._store.on_comparison),
                )
            if kind == CommandKind.LEASE:
                lease_command = LeaseCommand.FromString(body)
                if leases.is_quick(lease_command):
                    return run_at_once(leases.apply(overlay, lease_command, self._store.lease_counts))
                return SlicedCommand(
                    lambda overlay: leases.apply(overlay, lease_command, self._store.lease_counts),
                    needs_empty_overlay=leases.deletes_many(overlay, lease_command),
                )
            if kind == CommandKind.COMPACT:
                return self._compact(overlay, CompactionRequest.FromString(body).revision)
            if kind == CommandKind.AUTH:
                return self._change_auth(overlay, AuthCommand.FromString(body))
            if kind == CommandKind.ALARM:
                changed = alarms.apply(overlay, AlarmRequest.FromString(body))
                self._store.alarms = alarms.alarms_in(overlay)
                return changed
            if kind == CommandKind.FORMAT:
                self._store.raise_format(overlay)
                return overlay.base_revision
            if FIRST_KINDS_MAX < kind <= KINDS_MAX:
                raise self._unknown_kind(kind)
            return INVALID_COMMAND.error()
        except ApiError as error:
            # The result must be the same on every member, so it may depend only on the state and the command.
            return error
        except DecodeError:
            return INVALID_COMMAND.error()

    def _apply_puts(self, overlay: Overlay, data: bytes) -> object:
        """Apply a batch of puts with consecutive revisions, and return the revision of the first."""
        first = overlay.base_revision + 1
        if txn.compiled is not None and txn.compiled.puts(overlay, data):
            return first
        try:
            puts = [PutRequest.FromString(put) for put in PutsRequest.FromString(data[KIND_BYTES:]).puts]
        except DecodeError:
            return INVALID_COMMAND.error()
        if not puts or not all(map(is_plain_put, puts)):
            return INVALID_COMMAND.error()
        for put in puts:
            txn.put(overlay, put)
            overlay.end_command()
        return first

    def _apply_writes(self, overlay: Overlay, command: Command) -> Applying[object]:
        """Apply a WRITES command that the compiled code has not taken, and return each write's result."""
        try:
            writes = WritesRequest.FromString(command.data[KIND_BYTES:]).commands
        except DecodeError:
            return INVALID_COMMAND.error()
        results: list[object] = []
        for data in writes:
            result = None
            if data and data[0] <= CommandKind.TXN:
                write = command._replace(data=data)
                result = yield from self._with_values(partial(self.apply, overlay, write))
            if isinstance(result, SlicedCommand) and not result.needs_empty_overlay:
                result = yield from self._finish(overlay, result)
            if result is None or isinstance(result, SlicedCommand):
                result = INVALID_COMMAND.error()
            results.append(result if command.is_awaited else None)
            yield None
        return results

    def _apply_in_sessions(self, overlay: Overlay, command: Command) -> object:
        """Apply those writes of a command that their sessions have not seen yet."""
        try:
            wrapped = SessionCommand.FromString(command.data[KIND_BYTES:])
            data, tags = wrapped.command, split_tags(wrapped.tags)
            batch = txn.split_batch(data)
        except DecodeError:
            return INVALID_COMMAND.error()
        is_single = len(tags) == 1 and bool(data) and data[0] in _SINGLE_WRITES
        if not is_single and (not tags or len(tags) != len(batch)):
            return INVALID_COMMAND.error()
        if is_single:
            return self._apply_once(overlay, Command(command.index, command.term, data), tags[0])
        if self._store.sessions.are_new(tags, command.index):
            return self._apply_new_batch(overlay, command, data, tags)

        def apply_separately(overlay: Overlay) -> Applying[object]:
            results = []
            for request, tag in zip(batch, tags, strict=True):
                if self._store.sessions.are_new([tag], command.index):
                    one = txn.encode_batch(CommandKind(data[0]), [request])
                    results += yield from self._with_values(
                        partial(self._apply_new_batch, overlay, command, one, [tag])
                    )
                else:
                    results.append(self._store.sessions.stored_response(tag))
            return results

        return SlicedCommand(apply_separately, needs_empty_overlay=False)

    def _apply_once(self, overlay: Overlay, command: Command, tag: bytes) -> object:
        sessions = self._store.sessions
        if not sessions.are_new([tag], command.index):
            return sessions.stored_response(tag)
        result = self.apply(overlay, command)
        if not isinstance(result, SlicedCommand):
            return sessions.record(overlay, tag, result)

        def work(overlay: Overlay) -> Applying[object]:
            try:
                return sessions.record(overlay, tag, (yield from result.work(overlay)))
            except ApiError as error:
                return sessions.record(overlay, tag, error)

        return SlicedCommand(work, result.needs_empty_overlay)

    def _apply_new_batch(
        self, overlay: Overlay, command: Command, data: bytes, tags: Sequence[bytes]
    ) -> list[object]:
        result = self.apply(overlay, Command(command.index, command.term, data))
        results = (
            count(result)
            if isinstance(result, int)
            else result
            if isinstance(result, list)
            else repeat(result)
        )
        return [
            self._store.sessions.record(overlay, tag, each) for tag, each in zip(tags, results, strict=False)
        ]

    def _compact(self, overlay: Overlay, revision: int) -> int:
        if revision <= overlay.compact_revision:
            raise COMPACTED.error()
        if revision > overlay.base_revision:
            raise FUTURE_REVISION.error()
        overlay.compact_revision = revision
        return overlay.base_revision

    def _change_auth(self, overlay: Overlay, command: AuthCommand) -> int:
        record = auth_commands.apply(overlay.get(META_AUTH), command)
        overlay.set(META_AUTH, record)
        self._store.auth = Auth(record, previous=self._store.auth)
        return overlay.base_revision

    def _publish(self, overlay: Overlay, request: PublishRequest, body: bytes) -> Sliced[int]:
        if request.comparison and self._store.on_comparison is not None:
            self._store.on_comparison(request.comparison)
        yield from ()
        overlay.set(member_meta(request.member_id), body)
        overlay.has_published = True
        self._store.published_at[request.member_id] = self._store.written_bytes
        return overlay.base_revision
