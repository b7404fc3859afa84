"""Describes a log entry in a few words, such as `put greeting` or `saga order-7 submitted`.

A description names keys and transactions, but never includes a value, user or password. Its length and its
cost are bounded: only the first requests of a batch are read.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from coordinator.storage import encoding, keys, packing
from kvstore.commands import KIND_BYTES, CommandKind
from kvstore.key_ranges import prefix_range
from kvstore.pb import command_pb2, rpc_pb2
from kvstore.pb.auth_state_pb2 import AuthCommand
from quorumlog._text.printable import abbreviated, printable
from raft import LogEntry, Membership

KEY_BYTES_MAX: Final = 60
BATCH_READ_MAX: Final = 8
"""How many writes of a batch are searched for one that is not bookkeeping."""
CALLS_MAX: Final = 2
"""The most calls in a description. A write usually records the result of one call and the start of the
next."""

_RECORDS: Final = keys.PREFIX.encode()
_STATUSES: Final = {"succeed": "succeeded", "failed": "rolled back", "aborting": "rolling back"}
"""The stored statuses that are not plain English."""


class Description(NamedTuple):
    text: str
    is_bookkeeping: bool = False
    """Whether the entry is internal to the cluster, like a heartbeat or a clock update."""


def describe(entry: LogEntry) -> Description:
    """Describe any entry, even a malformed one."""
    try:
        if (command := entry.command) is not None:
            return _command(command)
        if (membership := entry.membership) is not None:
            return _configuration(membership)
    except DecodeError, ValueError, IndexError, RecursionError:
        return Description(f"unreadable {entry.kind}")
    if entry.kind == "noop" and entry.data:
        return Description(f"term {entry.term} begins")
    return Description(entry.kind, is_bookkeeping=True)


def _configuration(membership: Membership) -> Description:
    parts = [f"voters {len(membership.voters)}"]
    if membership.learners:
        parts.append(f"learners {len(membership.learners)}")
    if membership.ack.policy.is_on:
        state, on_timeout = membership.ack.state.value, membership.ack.policy.on_timeout.value
        is_unmet = state == "degraded" and on_timeout != "degrade"  # writes then fail
        parts.insert(0, f"ack policy {'unmet' if is_unmet else state}")
    return Description(f"config: {', '.join(parts)}")


def _command(command: bytes) -> Description:
    """Describe a store command. A malformed command raises an error that `describe` catches."""
    if command[0] == CommandKind.CHECKED:
        command = command_pb2.CheckedCommand.FromString(command[KIND_BYTES:]).command
    if command[0] == CommandKind.SESSION:
        command = command_pb2.SessionCommand.FromString(command[KIND_BYTES:]).command
    body = command[KIND_BYTES:]
    match command[0]:
        case CommandKind.PUT:
            return _put(rpc_pb2.PutRequest.FromString(body))
        case CommandKind.PUTS:
            puts = command_pb2.PutsRequest.FromString(body).puts
            return _summarize_batch([_put(rpc_pb2.PutRequest.FromString(puts[0]))], len(puts))
        case CommandKind.DELETE_RANGE:
            return _delete(rpc_pb2.DeleteRangeRequest.FromString(body))
        case CommandKind.TXN | CommandKind.OVERLAPPING_TXN:
            return _txn(rpc_pb2.TxnRequest.FromString(body))
        case CommandKind.TXNS:
            txns = command_pb2.TxnsRequest.FromString(body).txns
            return _summarize_batch(
                [_txn(rpc_pb2.TxnRequest.FromString(t)) for t in txns[:BATCH_READ_MAX]], len(txns)
            )
        case CommandKind.WRITES:
            writes = command_pb2.WritesRequest.FromString(body).commands
            supported = [write for write in writes[:BATCH_READ_MAX] if write[0] <= CommandKind.TXN]
            return _summarize_batch([_command(write) for write in supported], len(writes))
        case CommandKind.LEASE:
            action = command_pb2.LeaseCommand.FromString(body).WhichOneof("command")
            return Description(f"lease {action}", is_bookkeeping=action in ("renew", "time"))
        case CommandKind.COMPACT:
            return Description(f"compact to revision {rpc_pb2.CompactionRequest.FromString(body).revision}")
        case CommandKind.AUTH:
            return Description(f"auth {AuthCommand.FromString(body).WhichOneof('command')}".replace("_", " "))
        case CommandKind.ALARM:
            return Description("alarm")
        case CommandKind.FORMAT:
            return Description("storage upgrade", is_bookkeeping=True)
        case CommandKind.PUBLISH:
            name = abbreviated(command_pb2.PublishRequest.FromString(body).name.encode(), KEY_BYTES_MAX)
            return Description(f"{name} publishes its attributes", is_bookkeeping=True)
    return Description(f"command of kind {command[0]}")


def _summarize_batch(descriptions: Sequence[Description], count: int) -> Description:
    """Describe `count` writes by the first significant one. Raises IndexError if there is none."""
    first = next((d for d in descriptions if not d.is_bookkeeping), descriptions[0])
    return first._replace(text=f"{first.text} and {count - 1} more") if count > 1 else first


def _put(put: rpc_pb2.PutRequest) -> Description:
    return Description(f"put {abbreviated(put.key, KEY_BYTES_MAX)}", put.key.startswith(_RECORDS))


def _delete(delete: rpc_pb2.DeleteRangeRequest) -> Description:
    key, end = delete.key, delete.range_end
    verb = "delete" if not end else "delete prefix" if (key, end) == prefix_range(key) else "delete from"
    return Description(f"{verb} {abbreviated(key, KEY_BYTES_MAX)}", key.startswith(_RECORDS))


def _txn(txn: rpc_pb2.TxnRequest) -> Description:
    writes = [op for op in (*txn.success, *txn.failure) if not op.HasField("request_range")]
    if not writes or writes[0].HasField("request_txn"):
        return Description("txn")
    is_put = writes[0].HasField("request_put")
    first = _put(writes[0].request_put) if is_put else _delete(writes[0].request_delete_range)
    if first.is_bookkeeping and (step := next(_transaction_steps(txn), None)):
        return step
    return first._replace(text=f"txn: {_summarize_batch([first], len(writes)).text}")


def _transaction_steps(txn: rpc_pb2.TxnRequest) -> Iterator[Description]:
    """Describe the states of distributed transactions that the coordinator writes in this txn."""
    for op in txn.success:
        key = op.request_put.key.decode(errors="replace")
        if key.startswith(keys.GROUP) and key.endswith(keys.STATE_END):
            gid = abbreviated(keys.gid_of_state(key).encode(), KEY_BYTES_MAX)
            if packing.is_packed(value := op.request_put.value):
                value = packing.unpack(value).get(keys.STATE, b"")
            match encoding.decode(value):
                case {"model": str(model), "status": str(status)} as state:
                    word = "stopped" if state.get("stopped") else _STATUSES.get(status, status)
                    text, calls = f"{model:.20} {gid} {word:.20}", _latest_calls(state.get("calls"))
                    yield Description(printable(f"{text}: {calls}" if calls else text))


def _latest_calls(calls: object) -> str:
    """Describe the last calls in a transaction's state. A long transaction's state omits them."""
    described: list[tuple[int, str]] = []
    for name, call in calls.items() if isinstance(calls, dict) else ():
        match call:
            case {"number": int(number), "attempts": int(attempts)} if attempts:
                branch, _, op = name.rpartition("/")
                step = f"step {branch.lstrip('0') or '0':.20}" + ("" if op == "action" else f" {op:.20}")
                result = "running" if "running" in call else call.get("last", "pending")
                if "running" in call and "ahead" in call:
                    result = "pending"
                retry = f" (attempt {attempts})" if attempts > 1 else ""
                described.append((number, f"{step} {result!s:.20}{retry}"))
    return ", ".join(text for _, text in sorted(described)[-CALLS_MAX:])
