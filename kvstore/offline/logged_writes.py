"""Converts a member's log into the requests that the history checkers work with.

This is the checkers' only link to the code that they check: the format of commands, the auth revision, and
the log on disk. It reads stopped members, or copies of their directories, and modifies nothing.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvstore.auth import commands as auth_commands
from kvstore.auth.checked import split_checked
from kvstore.auth.state import Auth
from kvstore.checking.history import Compare, Delete, Put, Range, Request, Target, Txn
from kvstore.checking.logs import LogEntry, NodeLog
from kvstore.commands import KIND_BYTES, CommandKind
from kvstore.errors import ApiError
from kvstore.mvcc.sessions import ID_BYTES, split_tags
from kvstore.pb import rpc_pb2
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import LeaseCommand, PutsRequest, SessionCommand, TxnsRequest, WritesRequest
from raft import Inspection
from raft import LogEntry as RaftEntry
from raft.internal import logged_commands

_TARGETS: Final[Mapping[int, tuple[Target, str]]] = {
    rpc_pb2.Compare.VALUE: ("value", "value"),
    rpc_pb2.Compare.CREATE: ("create", "create_revision"),
    rpc_pb2.Compare.MOD: ("mod", "mod_revision"),
    rpc_pb2.Compare.VERSION: ("version", "version"),
}
_WRITES: Final = {
    CommandKind.PUT,
    CommandKind.DELETE_RANGE,
    CommandKind.TXN,
    CommandKind.PUTS,
    CommandKind.LEASE,
    CommandKind.TXNS,
    CommandKind.WRITES,
    CommandKind.OVERLAPPING_TXN,
}


class MemberLog(NamedTuple):
    log: NodeLog
    member_id: int
    voters: frozenset[int]
    """The voters in the log's last configuration."""


def read_log(inspection: Inspection, name: str, *, is_restored: bool = False) -> MemberLog:
    """Read the log of a data directory. Raises OSError, and ValueError if the log cannot be read as a whole.
    Pass `is_restored` if the cluster was restored from a backup, whose users are not in the log."""
    commit_index = inspection.hard_state.commit_index if inspection.hard_state is not None else 0
    entries = list(_decode_entries(logged_commands(inspection), is_restored))
    memberships = inspection.memberships()
    voters = frozenset(memberships[-1][1].voters) if memberships else frozenset()
    member_id = inspection.directory.identity.node_id if inspection.directory is not None else 0
    return MemberLog(NodeLog(name, commit_index, entries), member_id, voters)


def _decode_entries(log: Iterable[RaftEntry], is_restored: bool) -> Iterator[LogEntry]:
    """Yield the log's entries. If the log contains every auth change, replay them to determine which CHECKED
    commands were skipped."""
    auth = None
    for logged in log:
        if logged.index == 1 and not is_restored:
            auth = Auth()
        precondition, command = split_checked(logged.command or b"")
        entry = _decode_entry(logged, command)
        if precondition is not None:
            if auth is not None and precondition.auth_revision != auth.revision:
                entry = entry._replace(is_skipped=True)
            elif auth is None or precondition.lease_id:  # only the state knows the keys of a lease
                entry = entry._replace(is_skipped=None)
        elif auth is not None and command and command[0] == CommandKind.AUTH:
            with suppress(ApiError, DecodeError):  # the store rejected it too
                auth = Auth(auth_commands.apply(auth.record, AuthCommand.FromString(command[KIND_BYTES:])))
        yield entry


def _decode_entry(logged: RaftEntry, command: bytes) -> LogEntry:
    tags = []
    if command and command[0] == CommandKind.SESSION:
        try:
            wrapped = SessionCommand.FromString(command[KIND_BYTES:])
        except DecodeError:
            return LogEntry(logged.index, logged.term, None, True)
        command = wrapped.command
        tags = [(tag[:ID_BYTES], int.from_bytes(tag[ID_BYTES:][:8])) for tag in split_tags(wrapped.tags)]
    return LogEntry(logged.index, logged.term, *_decode_command(command), tuple(tags))


def _decode_command(command: bytes | None) -> tuple[Request | None, bool, tuple[Request, ...]]:
    """Decode a command into three things: its request, or None if a history cannot represent it; whether it
    may have changed keys; and the other requests of the same batch."""
    if not command:
        return None, False, ()
    kind, body = command[0], command[KIND_BYTES:]
    if kind not in _WRITES:
        return None, False, ()
    try:
        if kind == CommandKind.LEASE:
            ends = LeaseCommand.FromString(body).WhichOneof("command") in ("revoke", "expire")
            return None, ends, ()  # revoking a lease deletes its keys
        if kind == CommandKind.PUTS:
            puts = [rpc_pb2.PutRequest.FromString(put) for put in PutsRequest.FromString(body).puts]
            first, *more = (Put(put.key, put.value, False) for put in puts)
            return first, True, tuple(more)
        if kind == CommandKind.TXNS:
            txns = [
                _convert_txn(rpc_pb2.TxnRequest.FromString(txn)) for txn in TxnsRequest.FromString(body).txns
            ]
            if None in txns:
                return None, True, ()
            first_txn, *more_txns = txns
            return first_txn, True, tuple(more_txns)  # type: ignore[arg-type] # no None
        if kind == CommandKind.WRITES:
            writes = [_decode_command(each)[0] for each in WritesRequest.FromString(body).commands]
            known = [write for write in writes if write is not None]
            return (known[0], True, tuple(known[1:])) if known and known == writes else (None, True, ())
        if kind == CommandKind.PUT:
            return _convert_put(rpc_pb2.PutRequest.FromString(body)), True, ()
        if kind == CommandKind.DELETE_RANGE:
            return _convert_delete(rpc_pb2.DeleteRangeRequest.FromString(body)), True, ()
        return _convert_txn(rpc_pb2.TxnRequest.FromString(body)), True, ()
    except DecodeError, ValueError:
        return None, True, ()


def _convert_put(message: Any) -> Put | None:
    if message.lease or message.ignore_value or message.ignore_lease:
        return None
    return Put(message.key, message.value, message.prev_kv)


def _convert_delete(message: Any) -> Delete | None:
    return Delete(message.key, message.range_end, message.prev_kv)


def _convert_range(message: Any) -> Range | None:
    plain = rpc_pb2.RangeRequest(
        key=message.key, range_end=message.range_end, serializable=message.serializable
    )
    if message != plain:
        return None  # limits, orders, past revisions
    return Range(message.key, message.range_end, message.serializable)


def _convert_txn(message: Any) -> Txn | None:
    compares: list[Compare] = []
    for compare in message.compare:
        if compare.result != rpc_pb2.Compare.EQUAL or compare.range_end or compare.target not in _TARGETS:
            return None
        target, name = _TARGETS[compare.target]
        compares.append(Compare(compare.key, target, getattr(compare, name)))
    success, failure = list(_convert_ops(message.success)), list(_convert_ops(message.failure))
    if None in success or None in failure:
        return None
    return Txn(tuple(compares), tuple(success), tuple(failure))  # type: ignore[arg-type] # no None


def _convert_ops(messages: Any) -> Iterator[Put | Delete | Range | None]:
    for message in messages:
        which = message.WhichOneof("request")
        if which == "request_put":
            yield _convert_put(message.request_put)
        elif which == "request_delete_range":
            yield _convert_delete(message.request_delete_range)
        else:  # None for a nested txn or an empty op
            yield _convert_range(message.request_range) if which == "request_range" else None
