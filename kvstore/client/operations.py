"""Client requests as immutable values: operations, comparisons and transactions.

The same values serve as single requests and inside a transaction. The client rejects only what cannot be
encoded. All other validation is left to the server, whose errors are part of the API and the same for both
uses.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from kvstore import key_ranges
from kvstore.client.arguments import StrOrBytes, build, to_bytes
from kvstore.pb import rpc_pb2

SortTarget = Literal["KEY", "VERSION", "CREATE", "MOD", "VALUE"]
SortOrder = Literal["NONE", "ASCEND", "DESCEND"]
CompareTarget = Literal["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
CompareOperator = Literal["=", "!=", "<", ">"]

LARGEST_INT64 = 2**63 - 1

TXN_OPERATIONS_MAX: Final = 128
"""The default of --max-txn-ops, in both quorumlog and etcd."""


def prefix_range(prefix: StrOrBytes) -> tuple[bytes, bytes]:
    """Return the (key, range_end) covering all keys with `prefix`. An empty prefix covers every key."""
    return key_ranges.prefix_range(to_bytes("prefix", prefix))


@dataclass(frozen=True, slots=True)
class Put:
    """Set a key. `lease` attaches it to that lease; 0 detaches it from any."""

    key: StrOrBytes
    value: StrOrBytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    """Keep the value and change only the lease. `value` must be empty."""
    ignore_lease: bool = False
    ttl_s: int | None = None
    """Delete the key after this many seconds, as with `Client.put`. Excludes `lease` and `ignore_lease`."""

    def to_request(self) -> rpc_pb2.PutRequest:
        if self.ttl_s is not None:
            raise ValueError("a request has no field for ttl_s: pass this put to Client.txn")
        return build(
            rpc_pb2.PutRequest,
            key=to_bytes("key", self.key),
            value=to_bytes("value", self.value),
            lease=self.lease,
            prev_kv=self.prev_kv,
            ignore_value=self.ignore_value,
            ignore_lease=self.ignore_lease,
        )


@dataclass(frozen=True, slots=True)
class Range:
    """Read the keys in [key, range_end); with an empty range_end, just `key`."""

    key: StrOrBytes
    range_end: StrOrBytes = b""
    limit: int = 0
    revision: int = 0
    """Read the state as of this revision; 0 is the newest."""
    sort_target: SortTarget = "KEY"
    sort_order: SortOrder = "NONE"
    serializable: bool = False
    """Read the responding member's local state, which may be stale. This works without a quorum. The default
    is a linearizable read."""
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0

    def to_request(self) -> rpc_pb2.RangeRequest:
        return build(
            rpc_pb2.RangeRequest,
            key=to_bytes("key", self.key),
            range_end=to_bytes("range_end", self.range_end),
            limit=self.limit,
            revision=self.revision,
            sort_order=self.sort_order,
            sort_target=self.sort_target,
            serializable=self.serializable,
            keys_only=self.keys_only,
            count_only=self.count_only,
            min_mod_revision=self.min_mod_revision,
            max_mod_revision=self.max_mod_revision,
            min_create_revision=self.min_create_revision,
            max_create_revision=self.max_create_revision,
        )


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the keys in [key, range_end); with an empty range_end, just `key`."""

    key: StrOrBytes
    range_end: StrOrBytes = b""
    prev_kv: bool = False

    def to_request(self) -> rpc_pb2.DeleteRangeRequest:
        return build(
            rpc_pb2.DeleteRangeRequest,
            key=to_bytes("key", self.key),
            range_end=to_bytes("range_end", self.range_end),
            prev_kv=self.prev_kv,
        )


_OPERATORS: Final = {"=": "EQUAL", "!=": "NOT_EQUAL", "<": "LESS", ">": "GREATER"}


@dataclass(frozen=True, slots=True)
class Compare:
    """One condition on a key, e.g. Compare("VERSION", b"k", "=", 0): "k does not exist".

    A missing key has version, create, mod and lease 0, and no value: a comparison of its VALUE
    never holds. With `range_end` every key in the range must meet the condition.
    """

    target: CompareTarget
    key: StrOrBytes
    operator: CompareOperator
    operand: int | StrOrBytes
    """Text or bytes for the target VALUE, otherwise an integer."""
    range_end: StrOrBytes = b""

    def __post_init__(self) -> None:
        if self.target not in _OPERAND_FIELDS:
            raise ValueError(f"target {self.target!r} is not one of {' '.join(_OPERAND_FIELDS)}")
        if self.operator not in _OPERATORS:
            raise ValueError(f"operator {self.operator!r} is not one of {' '.join(_OPERATORS)}")
        if isinstance(self.operand, str | bytes) != (self.target == "VALUE"):
            raise ValueError(f"{self.target} cannot be compared with {type(self.operand).__name__}")
        if isinstance(self.operand, int) and not -LARGEST_INT64 <= self.operand <= LARGEST_INT64:
            raise ValueError(f"{self.operand} does not fit in 64 bits")

    def to_request(self) -> rpc_pb2.Compare:
        message = rpc_pb2.Compare(
            target=self.target,
            result=_OPERATORS[self.operator],
            key=to_bytes("key", self.key),
            range_end=to_bytes("range_end", self.range_end),
        )
        operand = self.operand if isinstance(self.operand, int) else to_bytes("operand", self.operand)
        setattr(message, _OPERAND_FIELDS[self.target], operand)
        return message


_OPERAND_FIELDS: Final[dict[str, str]] = {
    "VERSION": "version",
    "CREATE": "create_revision",
    "MOD": "mod_revision",
    "VALUE": "value",
    "LEASE": "lease",
}


@dataclass(frozen=True, slots=True)
class Txn:
    """Executes `success` if every condition in `compare` holds, and otherwise `failure`, atomically in
    one revision.

    Build it step by step; each step returns a new value:

        Txn().when(Compare("VERSION", b"k", "=", 0)).then(Put(b"k", b"v")).otherwise(Range(b"k"))
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()

    def when(self, *compare: Compare) -> Txn:
        """Add conditions, which must all hold."""
        return Txn(self.compare + compare, self.success, self.failure)

    def then(self, *operations: Operation) -> Txn:
        """Add operations to execute, in this order, if all conditions hold."""
        return Txn(self.compare, self.success + operations, self.failure)

    def otherwise(self, *operations: Operation) -> Txn:
        """Add operations to execute, in this order, if a condition does not hold."""
        return Txn(self.compare, self.success, self.failure + operations)

    @property
    def is_write(self) -> bool:
        """True if either branch may change the store, which makes blind retries unsafe."""
        return any(map(_is_write, self.success + self.failure))

    @property
    def is_serializable(self) -> bool:
        """True if every read in the txn can be served without a majority."""
        operations = self.success + self.failure
        return bool(operations) and all(map(_is_serializable, operations))

    def to_request(self) -> rpc_pb2.TxnRequest:
        return rpc_pb2.TxnRequest(
            compare=[_condition(compare) for compare in self.compare],
            success=[_wrap(operation) for operation in self.success],
            failure=[_wrap(operation) for operation in self.failure],
        )


Operation: TypeAlias = "Put | Range | Delete | Txn"  # noqa: UP040 - the manual shows it


def _is_write(operation: Operation) -> bool:
    return operation.is_write if isinstance(operation, Txn) else not isinstance(operation, Range)


def _is_serializable(operation: Operation) -> bool:
    return isinstance(operation, Range) and operation.serializable


_WRAPPERS: Final[dict[type, Callable[..., rpc_pb2.RequestOp]]] = {
    Put: lambda request: rpc_pb2.RequestOp(request_put=request),
    Range: lambda request: rpc_pb2.RequestOp(request_range=request),
    Delete: lambda request: rpc_pb2.RequestOp(request_delete_range=request),
    Txn: lambda request: rpc_pb2.RequestOp(request_txn=request),
}


def _condition(compare: object) -> rpc_pb2.Compare:
    if not isinstance(compare, Compare):
        raise TypeError(f"a condition must be a Compare, not {type(compare).__name__}")
    return compare.to_request()


def _wrap(operation: Operation) -> rpc_pb2.RequestOp:
    wrapper = _WRAPPERS.get(type(operation))
    if wrapper is None:
        raise TypeError(f"an operation must be a Put, Range, Delete or Txn, not {type(operation).__name__}")
    return wrapper(operation.to_request())
