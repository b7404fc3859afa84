"""Human-readable descriptions of operations, for terminals and timelines.

Keys and values are untrusted, so each description is a single line of printable characters.
"""

from typing import Final

from kvstore.checking.changes import Change
from kvstore.checking.history import (
    Compare,
    Delete,
    DeleteResult,
    Events,
    Grant,
    Kv,
    LeaseEnd,
    LeaseResult,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Renew,
    Request,
    Result,
    Revoke,
    Txn,
    Watch,
    is_final_read,
)
from quorumlog._text.printable import printable

DATA_CHARACTERS_MAX: Final = 40
TEXT_CHARACTERS_MAX: Final = 400
KVS_SHOWN: Final = 4

OUTCOMES: Final = {"ok": "acknowledged", "fail": "refused", "info": "unknown"}


def shown(text: str, characters_max: int = TEXT_CHARACTERS_MAX) -> str:
    """Return `text` with control characters escaped, and truncated if it is long."""
    escaped = printable(text[: characters_max + 1])
    return escaped if len(escaped) <= characters_max else f"{escaped[:characters_max]}..."


def data_text(data: bytes) -> str:
    """Return a key or value in quotes."""
    text = shown(data[: 4 * DATA_CHARACTERS_MAX].decode("utf-8", "backslashreplace"), DATA_CHARACTERS_MAX)
    return f'"{text}"' if len(data) <= DATA_CHARACTERS_MAX else f'"{text}" ({len(data)} bytes)'


def request_text(request: Request) -> str:
    if isinstance(request, Txn):
        compares = " and ".join(map(_compare_text, request.compares))
        text = f"txn: {f'if {compares} then ' if compares else ''}{_ops_text(request.success)}"
        if request.failure:
            text += f" else {_ops_text(request.failure)}"
        return shown(text)
    if isinstance(request, Put):
        text = f"put {data_text(request.key)} = {data_text(request.value)}"
        text += f" with lease {request.lease}" if request.lease else ""
        return text + (", returning the previous value" if request.prev_kv else "")
    if isinstance(request, Grant):
        return f"grant a lease with TTL {request.ttl_s} s"
    if isinstance(request, Renew | Revoke | LeaseEnd):
        verb = {Renew: "renew", Revoke: "revoke", LeaseEnd: "end of"}[type(request)]
        return f"{verb} lease {request.lease}"
    keys = keys_text(request.key, request.range_end)
    if isinstance(request, Watch):
        return f"watch {keys} from revision {request.start_revision}"
    if isinstance(request, Delete):
        return f"delete {keys}" + (", returning the previous values" if request.prev_kv else "")
    return f"{'serializable ' if request.serializable else ''}read {keys}"


def result_text(result: Result) -> str:
    if isinstance(result, PutResult):
        return f"before: {_kv_text(result.prev)}" if result.prev else "done"
    if isinstance(result, DeleteResult):
        before = f"; before: {_kvs_text(result.prev)}" if result.prev else ""
        return f"{result.deleted} deleted{before}"
    if isinstance(result, RangeResult):
        return _kvs_text(result.kvs) + ("" if result.count is None else f"; {result.count} in the range")
    if isinstance(result, LeaseResult):
        return f"lease {result.lease} has TTL {result.ttl_s} s" if result.ttl_s else "the lease has ended"
    if isinstance(result, Events):
        return shown("; ".join(map(change_text, result.changes)) or "no events")
    parts = "; ".join(result_text(part) for part in result.results)
    return shown(f"{'then' if result.succeeded else 'else'}: {parts or 'nothing'}")


def change_text(change: Change) -> str:
    if change.value is None:
        return f"the delete of {data_text(change.key)} at revision {change.revision}"
    return f"the put of {data_text(change.key)} = {data_text(change.value)} at revision {change.revision}"


def answer_text(operation: Operation) -> str:
    if operation.outcome == "ok" and operation.result is not None:
        error_suffix = f", but: {shown(operation.error)}" if operation.error else ""
        return f"revision {operation.revision}: {result_text(operation.result)}{error_suffix}"
    suffix = f": {shown(operation.error)}" if operation.error else ""
    return OUTCOMES[operation.outcome] + suffix


def operation_text(operation: Operation, origin_ns: int) -> str:
    """Describe `operation` in one line, with times in seconds since `origin_ns`."""
    if is_final_read(operation):
        return f"the final read {shown(operation.node, DATA_CHARACTERS_MAX)}: {answer_text(operation)}"
    if isinstance(operation.request, Watch):
        where = f", line {operation.line}" if operation.line else ""
        at = f"{(operation.call_ns - origin_ns) / 1e9:.6f} s"
        return f"#{operation.id}{where}, {at}: {request_text(operation.request)} -> {answer_text(operation)}"
    end = "no answer"
    if operation.return_ns is not None:
        end = f"{(operation.return_ns - origin_ns) / 1e9:.6f} s"
    node = f" at {shown(operation.node, DATA_CHARACTERS_MAX)}" if operation.node else ""
    start = f"{(operation.call_ns - origin_ns) / 1e9:.6f} s"
    return (
        f"#{operation.id}, client {operation.process}{node}, {start} to {end}: "
        f"{request_text(operation.request)} -> {answer_text(operation)}"
    )


def _compare_text(compare: Compare) -> str:
    expected = compare.expected
    operand = data_text(expected) if isinstance(expected, bytes) else str(expected)
    verb = "is" if compare.operator == "=" else compare.operator
    return f"{compare.target} of {keys_text(compare.key, compare.range_end)} {verb} {operand}"


def _ops_text(ops: tuple[Put | Delete | Range, ...]) -> str:
    return "; ".join(map(request_text, ops)) or "nothing"


def keys_text(key: bytes, range_end: bytes) -> str:
    if not range_end:
        return data_text(key)
    if range_end == b"\0":
        return "all keys" if key == b"\0" else f"keys from {data_text(key)}"
    return f"keys from {data_text(key)} to {data_text(range_end)}"


def _kvs_text(kvs: tuple[Kv, ...]) -> str:
    if not kvs:
        return "no key"
    more = f", and {len(kvs) - KVS_SHOWN} more" if len(kvs) > KVS_SHOWN else ""
    return ", ".join(map(_kv_text, kvs[:KVS_SHOWN])) + more


def _kv_text(kv: Kv) -> str:
    return (
        f"{data_text(kv.key)} = {data_text(kv.value)} "
        f"(created {kv.create_revision}, modified {kv.mod_revision}, version {kv.version})"
    )
