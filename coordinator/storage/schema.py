"""The schema of each record kind: its key pattern, the shape of its value, and its fallback if it is corrupt.

A record that matches can be decoded and used without further checks (`coordinator.storage.checked_kv`).
Unlisted fields are ignored, since later releases may add fields. Add every new kind of key here, or the
coordinator will ignore it.
"""

import re
from base64 import b64decode
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from coordinator.clashes import Clash
from coordinator.cron import MISSED
from coordinator.models import MODELS
from coordinator.storage import encoding, keys, packing, tombstones
from coordinator.transaction import CallStatus, Effects, Result, Status
from quorumlog._protocol.entries import FIELDS, REQUIRED_FIELDS
from quorumlog._protocol.state import Run
from raft.release import RELEASE

UNKNOWN_KEY: Final = "this version knows no such key"
NOT_JSON: Final = "its value is not JSON"
WRONG_SHAPE: Final = "its value lacks a field, or has one of the wrong type"
CORRUPT_BINARY: Final = "its binary value is damaged"
INCOMPLETE: Final = "another record of its transaction is missing, or does not fit to it"
"""The problems that a record can have. They are label values of a metric, and never quote the record."""

type Shape = Callable[[Any], Any]
"""The type of a JSON value, or a function that returns whether a value fits."""


def _matches(value: object, shape: Shape) -> bool:
    return type(value) is shape if type(shape) is type else shape(value)


def _object(required: Mapping[str, Shape], **optional: Shape) -> Shape:
    names, shapes = frozenset(required), {**required, **optional}

    def matches(value: object) -> bool:
        if type(value) is not dict or not value.keys() >= names:
            return False
        for name, field in value.items():
            shape: Any = shapes.get(name)
            if type(field) is not shape and shape is not None and (type(shape) is type or not shape(field)):
                return False  # `_matches` is inlined, since a state has dozens of fields
        return True

    return matches


def _list(shape: Shape) -> Shape:
    return lambda value: type(value) is list and all(_matches(each, shape) for each in value)


def _map(shape: Shape) -> Shape:
    return lambda value: type(value) is dict and all(_matches(each, shape) for each in value.values())


def _is_base64(value: object) -> bool:
    try:
        return type(value) is str and b64decode(value, validate=True) is not None
    except ValueError:
        return False


def _pair(first: type, second: type) -> Shape:
    return lambda value: type(value) is list and [*map(type, value)] == [first, second]


def _either(one: Shape, other: Shape) -> Shape:
    return lambda value: _matches(value, one) or _matches(value, other)


def _one_of(words: Collection[str]) -> Shape:
    known = frozenset(words)
    return lambda value: type(value) is str and value in known


def _up_to(highest: int) -> Shape:
    return lambda value: type(value) is int and 0 <= value <= highest


def _fields(shape: Shape, names: str) -> dict[str, Shape]:
    return dict.fromkeys(names.split(), shape)


# --- values -------------------------------------------------------------------------------------------------

_MS: Final = _up_to(10**14)
"""A timestamp that can be formatted as a date. The bound is the latest time that a worker may report."""
_NULL: Final = type(None)
_STRINGS: Final = _list(str)

_ATTEMPT: Final = _object(
    _fields(int, "number epoch duration_ms")
    | _fields(str, "branch_id op node")
    | {"started_unix_ms": _MS, "result": _one_of([*Result])},
    status_code=_either(int, _NULL),
    detail=str,
    retry_unix_ms=_MS,
)
_CALL: Final = _object(
    {"status": _one_of([*CallStatus]), "attempts": int, "number": int},
    **_fields(_MS, "running retry ended"),
    failures=int,
    executor=_pair(str, int),
    last=_one_of([*Result]),
    ahead=bool,
    unclear=bool,
    repair=str,
    question=str,
    answer=str,
    harmless=int,
    by=str,
    clash=_one_of([*Clash]),
)
_OPTIONS: Final = _object(
    {},
    **_fields(int, "timeout_to_fail_s request_timeout_s retry_interval_s retry_limit delay_s"),
    **_fields(bool, "wait_result concurrent passes_results"),
    branch_headers=_map(str),
    orders=_map(_list(int)),
)
_HEAD: Final = {"options": _OPTIONS, "timeline": _list(_ATTEMPT)}
_COMMON: Final[dict[str, Shape]] = {
    "v": int,
    "model": _one_of(MODELS),
    "status": _one_of([*Status]),
    "created": _up_to(keys.NEWEST_MS),
}
_STATE: Final = _object(
    _COMMON | _fields(_MS, "began updated due") | {"attempts": int, "calls": _either(int, _map(_CALL))},
    **_HEAD,
    **_fields(
        str, "reason trouble digest earlier_digest canonical_digest fingerprint_hash service started_by"
    ),
    **_fields(bool, "stopped decided"),
    effects=_one_of([*Effects]),
    **_fields(int, "owner can_look_up restored"),
    **_fields(_MS, "finished created_steady finished_steady"),
    **_fields(_STRINGS, "tags branches"),
    **_fields(_map(str), "moved attempt_digests"),
)
_TOMBSTONE: Final = _object(
    _COMMON | {"finished": _MS, "reason": str},
    **_fields(str, "digest canonical_digest fingerprint_hash result service started_by"),
    stopped=bool,
    effects=_one_of([*Effects]),
    calls=lambda _: False,
)
_BRANCH: Final = _object(
    {"id": str, "urls": _map(str), "payload": str}, check_back=str, check=bool, base64=_is_base64
)
_REQUEST: Final = _object(
    {"branches": _list(_BRANCH)},
    **_fields(str, "query_prepared custom_data protocol service started_by"),
    **_fields(str, "digest payload_digest canonical_digest canonical_payload_digest fingerprint_hash"),
    payload_times=str,
    needs_tries=bool,
)

_OUTCOME: Final = _object(
    _fields(str, "kind name data")
    | _fields(_MS, "began_unix_ms ended_unix_ms")
    | {"status": _one_of([*CallStatus])},
    **_fields(str, "process undo"),
    **_fields(int, "attempts start"),
)
_ENTRY: Final = _object({"kind": str}, **dict(FIELDS) | _fields(_MS, "began ended at"))
_REQUIRED_BY_KIND: Final = {kind: frozenset(names) for kind, names in REQUIRED_FIELDS.items()}
_RANGES: Final = _list(_pair(int, int))


def _is_entry(entry: Any) -> bool:
    if not (_ENTRY(entry) and entry.keys() >= _REQUIRED_BY_KIND.get(entry["kind"], frozenset())):
        return False
    return entry["kind"] != "rewound" or bool(_RANGES(encoding.decode(entry.get("data", "").encode())))


_ENTRIES: Final = _list(_is_entry)
_SHAPES: Final[Mapping[type, Shape]] = {tuple: _STRINGS, MappingProxyType: _map(int)}
"""The shapes of the fields of `Run` that are not scalars, by the types of their defaults."""
_RUN: Final = _object(
    {"process": str},
    **{name: _SHAPES.get(type(default), type(default)) for name, default in Run._field_defaults.items()}
    | {"awaited": _map(str)},
)
_FAILURE: Final = _object(
    _fields(str, "id op type name worker error message traceback")
    | _fields(_MS, "began_unix_ms ended_unix_ms retry_unix_ms")
    | {"number": int},
    same_traceback_as=int,
)
_QUEUE: Final = _object(
    {"running": _STRINGS, "begun": _list(int)}, written=_either(_pair(int, int), lambda value: value == [])
)
_SCHEDULE: Final = _object(
    _fields(str, "service function arguments cron zone") | {"missed": _one_of(MISSED)},
    **_fields(int, "at_once per_minute"),
    due=_up_to(253_402_300_799),  # the end of the year 9999
    paused=str,
)

_EPOCH: Final = _up_to(9 * 10**13)
"""An epoch, which also serves as an executor's number. `encoding.owner_of` reads at most 14 digits of one."""
_REGISTRY: Final = _object(
    {"epoch": _EPOCH, "node": str}, executors=_list(_pair(int, str)), xa=bool, services_since=int
)
_PARTICIPANT: Final = _object(
    {"address": str, "is_open": bool} | _fields(int, "running limit failures"),
    **_fields(_MS, "failing_since_unix_ms paused_until_unix_ms"),
    **_fields(_MS, "recovered_unix_ms answered_unix_ms failed_unix_ms"),
    waiting=int,
    reason=str,
)
_ALERTS: Final = _map(_object({"since": _MS, "seen": _MS, "told": _STRINGS}))


def is_newer(state: object) -> bool:
    """Return whether a later release wrote a decoded state. If so, the transaction's records may have any
    shape."""
    return type(state) is dict and type(state.get("v")) is int and state["v"] > encoding.VERSION


def _is_state(value: object) -> bool:
    return is_newer(value) or _STATE(value) or _TOMBSTONE(value)


# --- keys ---------------------------------------------------------------------------------------------------


class Kind(NamedTuple):
    key: str
    """A regular expression for what follows `keys.PREFIX`, in which NAME is an escaped name."""
    shape: Shape | None
    """The shape of the JSON value; None if the value is not JSON."""
    fallback: bytes | None = None
    """A harmless value to substitute for a corrupt one. If None, a corrupt record is omitted."""
    is_essential: bool = False
    """Whether the record's transaction, schedule or topic is blocked without the real value."""
    is_intact: Callable[[bytes], bool] | None = None
    """Checks a binary value. If there is a `shape` too, only packed values are binary."""


def _is_packed(value: bytes, name: str = "") -> bool:
    """Return whether a value can be unpacked and, if `name` is given, contains that record. The records
    themselves need no validation: they were validated before packing, and the packed value has a checksum."""
    try:
        records = packing.unpack(value)
    except ValueError:
        return False
    return not name or name in records


def _essential(key: str, shape: Shape | None, fallback: bytes | None = None) -> Kind:
    return Kind(key, shape, fallback, is_essential=True)


_POSITION: Final = r"\d{13}/NAME"
_KINDS: Final = (
    Kind(f"(?:status/(?:prepared|submitted|aborting)|late)/{_POSITION}", int, b"0"),  # due now
    Kind("g/NAME/state", _is_state, None, True, lambda value: _is_packed(value, keys.STATE)),
    _essential("g/NAME/request", _REQUEST),
    _essential("service/NAME/run/NAME", _RUN, b'{"process":"","is_stopped":true}'),  # no worker gets it
    Kind(f"status/(?:succeed|failed)/{_POSITION}", int, b"%d" % keys.NEWEST_MS),  # never removed
    Kind(f"(?:model/NAME|tag/NAME|attention|forget)/{_POSITION}", None),
    Kind("ids/[01]{0,64}", None, None, True, tombstones.is_bucket),
    Kind(r"removed/\d{13}/(?:0|[1-9]\d{0,6})", None, packing.pack({}), True, _is_packed),  # it still expires
    Kind("g/NAME/packed", None, None, True, _is_packed),
    _essential("g/NAME/branch/NAME", _BRANCH),
    _essential(r"g/NAME/journal/\d{8,}", lambda entries: bool(entries) and _ENTRIES(entries)),
    _essential("g/NAME/(?:result|event|message|sent)/NAME", None),
    _essential("g/NAME/arguments", list),
    Kind("g/NAME/progress", lambda _: True),
    Kind("g/NAME/parent", None),
    Kind(r"g/NAME/failure/NAME/NAME/\d+", _FAILURE),
    Kind("g/NAME/failures", int, b"0"),
    Kind("hidden/NAME", _map(bool), b'{"":true}'),
    Kind("lock/NAME/NAME/NAME", None, b""),
    _essential(r"g/NAME/attempt/\d{8,}", _ATTEMPT),
    _essential(r"g/NAME/call/\d{8,}", _map(_either(_CALL, _NULL))),
    _essential("g/NAME/head", _object({}, **_HEAD)),
    _essential("g/NAME/outcome/NAME/NAME", _OUTCOME),
    Kind("g/NAME/outcomes", _pair(int, int), b"[0,0]"),
    _essential("service/NAME/event/NAME/NAME", _either(_object({"data": str}), lambda value: value == {})),
    _essential("schedule/NAME", _SCHEDULE),
    _essential("topic/NAME", _object({"name": str, "urls": _map(str), "version": int})),
    Kind("service/NAME/queue/NAME", _QUEUE, b'{"running":[],"begun":[]}'),
    Kind(
        "service/NAME/process/NAME",
        _object({"patience_ms": int}, functions=_map(_pair(int, int)), host=str, format=int),
        b'{"patience_ms":0}',
    ),
    Kind(
        r"executor/[1-9]\d{0,18}",
        _object({"participants": _list(_PARTICIPANT)}, release=int, format=int, records=int),
        b'{"participants":[],"release":%d}' % RELEASE,  # or its sender would count as incompatible
    ),
    Kind("executor", _REGISTRY, b'{"epoch":0,"node":""}'),  # all executors join again
    Kind("clock|clock-unix", _MS),
    Kind("clock-steady", _object(_fields(_MS, "steady unix"))),
    Kind("models", _EPOCH),
    Kind("format", _object({"cluster": str}, id=str, restored=int, lost_since=int), b'{"cluster":""}'),
    Kind("alerts", _ALERTS, b"{}"),
    Kind("marker", None),
)
_NAME: Final = r"[-\w.~% !$&'()*+,:;=@\[\]{}<>|^]*"
"""What `keys.escape` returns."""
_KEYS: Final = re.compile("|".join(f"({kind.key.replace('NAME', _NAME)})" for kind in _KINDS), re.ASCII)


def kind_of(key: str) -> Kind | None:
    """Return the kind of a key that begins with `keys.PREFIX`; None if the coordinator writes no such key."""
    return _cached_kind_of(key) if len(key) <= encoding.CACHED_BYTES_MAX else _kind_of(key)


def _kind_of(key: str) -> Kind | None:
    found = _KEYS.fullmatch(key, len(keys.PREFIX))
    if found is None or found.lastindex is None:
        return None
    if "%" in key and any(keys.escape(keys.unescape(part)) != part for part in key.split("/")):
        return None  # a non-canonical spelling, which could be mistaken for the real record
    return _KINDS[found.lastindex - 1]


_cached_kind_of: Final = lru_cache(encoding.CACHED_VALUES_MAX)(_kind_of)


def problem(key: str, value: bytes) -> str | None:
    """Return why a record cannot be read; None if it can."""
    kind = kind_of(key)
    if kind is None:
        return UNKNOWN_KEY
    if kind.is_intact is not None and (kind.shape is None or packing.is_packed(value)):
        return None if kind.is_intact(value) else CORRUPT_BINARY
    check = _cached_value_problem if len(value) <= encoding.CACHED_BYTES_MAX else _value_problem
    return check(kind.shape, value)


def _value_problem(shape: Shape | None, value: bytes) -> str | None:
    try:
        if shape is None:
            value.decode()
            return None
        return None if _matches(encoding.decode(value), shape) else WRONG_SHAPE
    except ValueError, RecursionError:
        return NOT_JSON


_cached_value_problem: Final = lru_cache(encoding.CACHED_VALUES_MAX)(_value_problem)


def has_newer_version(state: bytes) -> bool:
    """Return whether a later release wrote a stored state. `state` may be corrupt."""
    try:
        return is_newer(encoding.decode(state))
    except ValueError, RecursionError:
        return False
