"""Reads and writes histories as files: one JSON object per line, one line per event.
docs/reference/history.schema.json documents every field.

The file holds events rather than operations, so that a client can record a call before making it. Even a
killed writer leaves a valid history: calls without a response have an unknown outcome, and an incomplete
last line is either a call that was never made or a response that counts as unknown.

Files are untrusted. Every size is limited, every field is validated, and errors name the line and field.
Nothing is guessed, since a misread field could let a faulty store pass.
"""

import base64
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final

from kvstore.checking.changes import Change
from kvstore.checking.history import (
    Compare,
    Delete,
    DeleteResult,
    Events,
    Grant,
    History,
    Kv,
    LeaseRequest,
    LeaseResult,
    Mark,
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
    TxnResult,
    Watch,
)
from kvstore.checking.json_fields import FieldError, Fields
from quorumlog._text.files import NotText, decoded_lines, parse

FORMAT: Final = "quorumlog-history"
VERSION: Final = 1
LINE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Ten times the largest request that a server accepts."""
OPERATIONS_MAX: Final = 2_000_000
"""Each operation takes about a kilobyte of memory."""
TXN_OPS_MAX: Final = 10_000
PROGRESS_LINES: Final = 10_000

_COMPRESSED: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5": "zstd", b"BZ": "bzip2", b"\xfd7": "xz", b"PK": "zip"}
_NUMBER_MIN: Final = -(2**63)


class HistoryUnreadable(ValueError):
    """The file is not a valid history. Nothing was checked."""


# Writing


class HistoryWriter:
    """A streaming writer of events. Each event reaches the operating system before the method returns, so a
    recorded call is in the file even if the writer is killed right after."""

    def __init__(
        self, file: BinaryIO, *, first_revision: int = 1, initial: Mapping[bytes, Kv] | None = None
    ) -> None:
        self._file = file
        self._watches: set[int] = set()
        self._write({"format": FORMAT, "version": VERSION, "first_revision": first_revision})
        for kv in (initial or {}).values():
            self._write({"type": "initial", "kv": _encode_kv(kv)})

    def called(self, operation: Operation) -> None:
        """Record a call. Do this before sending the request."""
        self._write(_call_event(operation))

    def ended(self, operation: Operation) -> None:
        """Record the outcome of a call, or that it will never be known."""
        event = _end_event(operation)
        if event is not None:
            self._write(event)

    def told(self, reply: Operation) -> None:
        """Record a reply that a watch received (`History.replies`)."""
        if reply.id not in self._watches:
            self._watches.add(reply.id)
            self._write(_watch_event(reply))
        self._write(_reply_event(reply))

    def mark(self, mark: Mark) -> None:
        self._write(_mark_event(mark))

    def _write(self, event: Mapping[str, Any]) -> None:
        self._file.write(_line(event))
        self._file.flush()


def save_history(history: History, path: Path) -> None:
    """Write a history in the order of its events, for `quorumlog check-history`."""
    events: list[tuple[int, int, dict[str, Any]]] = []
    for operation in history.operations:
        events.append((operation.call_ns, 0, _call_event(operation)))
        event = _end_event(operation)
        if event is not None:
            events.append((event.get("t", operation.call_ns), 1, event))
    events += [(mark.at_ns, 0, _mark_event(mark)) for mark in history.marks]
    first = {reply.id: reply for reply in reversed(history.replies)}
    events += [(reply.call_ns, 0, _watch_event(reply)) for reply in first.values()]
    events += [(reply.call_ns, 1, _reply_event(reply)) for reply in history.replies]
    events.sort(key=lambda item: item[:2])
    with path.open("wb") as out:
        HistoryWriter(out, first_revision=history.first_revision, initial=history.initial)
        out.writelines(_line(event) for _, _, event in events)


def _line(event: Mapping[str, Any]) -> bytes:
    return json.dumps(event, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"


def _call_event(operation: Operation) -> dict[str, Any]:
    return {
        "type": "invoke",
        "id": operation.id,
        "process": operation.process,
        "node": operation.node,
        "t": operation.call_ns,
        "f": type(operation.request).__name__.lower(),
        "arg": _encode_request(operation.request),
    }


def _end_event(operation: Operation) -> dict[str, Any] | None:
    if operation.outcome == "ok" and operation.result is not None:
        error = {"err": _escape_surrogates(operation.error)} if operation.error else {}
        return {
            "type": "ok",
            "id": operation.id,
            "t": operation.return_ns,
            "revision": operation.revision,
            "resp": _encode_result(operation.result),
            **error,
        }
    if operation.outcome == "fail":
        at_ns = operation.call_ns if operation.return_ns is None else operation.return_ns
        return {"type": "fail", "id": operation.id, "t": at_ns, "err": _escape_surrogates(operation.error)}
    if not operation.error and operation.gave_up_ns is None:
        return None
    event = {"type": "info", "id": operation.id, "err": _escape_surrogates(operation.error)}
    if operation.gave_up_ns is not None:
        event["t"] = operation.gave_up_ns
    return event


def _mark_event(mark: Mark) -> dict[str, Any]:
    event: dict[str, Any] = {"type": "mark", "t": mark.at_ns, "text": _escape_surrogates(mark.text)}
    if mark.node:
        event["node"] = mark.node
    return event


def _watch_event(reply: Operation) -> dict[str, Any]:
    request = reply.request
    assert isinstance(request, Watch), "not a reply to a watch"
    encoded = {"type": "watch", "id": reply.id, "key": _encode_bytes(request.key)}
    if request.range_end:
        encoded["range_end"] = _encode_bytes(request.range_end)
    return {**encoded, "start_revision": request.start_revision}


def _reply_event(reply: Operation) -> dict[str, Any]:
    assert isinstance(reply.result, Events), "not a reply to a watch"
    return {
        "type": "events",
        "id": reply.id,
        "node": reply.node,
        "t": reply.call_ns,
        "revision": reply.revision,
        "events": [_encode_change(change) for change in reply.result.changes],
    }


def _encode_change(change: Change) -> dict[str, Any]:
    revision, key, value, create_revision, version, lease = change
    if value is None:
        return {"delete": _encode_bytes(key), "revision": revision}
    return {"put": _encode_kv(Kv(key, value, create_revision, revision, version, lease))}


def _escape_surrogates(text: str) -> str:
    """Make text encodable as UTF-8. An error message may contain arbitrary bytes from a server."""
    return text.encode("utf-8", "backslashreplace").decode()


def _encode_bytes(data: bytes) -> str | dict[str, str]:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def _encode_kv(kv: Kv) -> dict[str, Any]:
    return {
        "key": _encode_bytes(kv.key),
        "value": _encode_bytes(kv.value),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        **({"lease": kv.lease} if kv.lease else {}),
    }


def _encode_request(request: Request) -> dict[str, Any]:
    if isinstance(request, Txn):
        return {
            "compares": [
                {
                    "key": _encode_bytes(compare.key),
                    "target": compare.target,
                    "expected": _encode_bytes(compare.expected)
                    if isinstance(compare.expected, bytes)
                    else compare.expected,
                }
                for compare in request.compares
            ],
            "success": [_encode_op(op) for op in request.success],
            "failure": [_encode_op(op) for op in request.failure],
        }
    if isinstance(request, Grant):
        return {"ttl": request.ttl_s}
    if isinstance(request, Renew | Revoke):
        return {"lease": request.lease}
    assert isinstance(request, Put | Delete | Range), "not a client request"
    encoded: dict[str, Any] = {"key": _encode_bytes(request.key)}
    if isinstance(request, Put):
        encoded["value"] = _encode_bytes(request.value)
        if request.lease:
            encoded["lease"] = request.lease
    elif request.range_end:
        encoded["range_end"] = _encode_bytes(request.range_end)
    if not isinstance(request, Range) and request.prev_kv:
        encoded["prev_kv"] = True
    if isinstance(request, Range) and request.serializable:
        encoded["serializable"] = True
    return encoded


def _encode_op(op: Put | Delete | Range) -> dict[str, Any]:
    return {"f": type(op).__name__.lower(), **_encode_request(op)}


def _encode_result(result: Result) -> dict[str, Any]:
    if isinstance(result, PutResult):
        return {"prev": _encode_kv(result.prev)} if result.prev else {}
    if isinstance(result, DeleteResult):
        prev = {"prev": [_encode_kv(kv) for kv in result.prev]} if result.prev else {}
        return {"deleted": result.deleted, **prev}
    if isinstance(result, RangeResult):
        return {"kvs": [_encode_kv(kv) for kv in result.kvs]}
    if isinstance(result, LeaseResult):
        return {"lease": result.lease, "ttl": result.ttl_s}
    assert isinstance(result, TxnResult), "not the result of a call"
    return {"succeeded": result.succeeded, "results": [_encode_result(part) for part in result.results]}


# Reading


def read_history(file: BinaryIO, name: str, *, progress: Callable[[int], None] | None = None) -> History:
    """Read a whole history. Raises HistoryUnreadable, OSError.

    `name` identifies the file in errors; `progress` is called periodically with the number of lines read.
    """
    reader = _Reader(name)
    for number, line in _lines(file, name):
        reader.read_line(number, line)
        if progress is not None and not number % PROGRESS_LINES:
            progress(number)
    return reader.end()


def _lines(file: BinaryIO, name: str) -> Iterator[tuple[int, str]]:
    """Yield each non-blank line with its line number."""
    try:
        for number, line in enumerate(decoded_lines(file, LINE_BYTES_MAX), start=1):
            if number == 1 and (compression := _COMPRESSED.get(line.encode(errors="surrogateescape")[:2])):
                raise HistoryUnreadable(f"{name} is compressed ({compression}): unpack it first")
            if len(line) > LINE_BYTES_MAX:
                raise HistoryUnreadable(f"{name}, line {number}: longer than {LINE_BYTES_MAX // 2**20} MiB")
            if not line.isspace():
                yield number, line
    except NotText as error:
        raise HistoryUnreadable(f"{name} is {error}") from None


class _Reader:
    """Builds a History from a file, line by line."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._history = History()
        self._by_id: dict[int, Operation] = {}
        self._ended: set[int] = set()
        self._watches: dict[int, Watch] = {}
        self._has_header = False

    def read_line(self, number: int, line: str) -> None:
        try:
            try:
                fields = _parse_object(line)
            except FieldError:
                if self._has_header and not line.endswith("\n"):
                    return  # torn: the writer was killed
                raise
            if not self._has_header:
                self._read_header(fields)
            else:
                self._read_event(fields, number)
            fields.end()
        except FieldError as error:
            where = f", field {error.field!r}" if error.field else ""
            raise HistoryUnreadable(f"{self._name}, line {number}{where}: {error}") from None

    def end(self) -> History:
        if not self._has_header:
            raise HistoryUnreadable(f"{self._name} is empty: a history must start with a header line")
        self._history.operations.sort(key=lambda operation: operation.call_ns)
        return self._history

    def _read_header(self, fields: Fields) -> None:
        if fields.text("format", "") != FORMAT:
            raise FieldError("format", f'the first line of a history must have "format":"{FORMAT}"')
        version = fields.number("version")
        if version != VERSION:
            raise FieldError("version", f"is {version}; this program reads version {VERSION}")
        self._history.first_revision = fields.number("first_revision", default=1)
        self._has_header = True

    def _read_event(self, fields: Fields, line: int) -> None:
        kind = fields.text("type")
        if kind == "invoke":
            self._read_call(fields, line)
        elif kind in ("ok", "fail", "info"):
            self._read_end(kind, fields)
        elif kind == "mark":
            at_ns = fields.number("t", low=_NUMBER_MIN)
            self._history.marks.append(Mark(at_ns, fields.text("text"), fields.text("node", "")))
        elif kind == "watch":
            self._read_watch(fields)
        elif kind == "events":
            self._read_reply(fields, line)
        elif kind == "initial":
            kv = _parse_kv(fields.object("kv"))
            if self._by_id:
                raise FieldError("type", "initial keys must come before the first call")
            if self._history.initial.setdefault(kv.key, kv) is not kv:
                raise FieldError("kv.key", "is a duplicate")
        else:
            raise FieldError("type", "is not one of invoke, ok, fail, info, watch, events, mark, initial")

    def _read_call(self, fields: Fields, line: int) -> None:
        number = fields.number("id", low=_NUMBER_MIN)
        self._check_unique_id(number)
        if len(self._by_id) >= OPERATIONS_MAX:
            raise FieldError("", f"more than {OPERATIONS_MAX} calls")
        operation = Operation(
            number,
            fields.number("process", low=_NUMBER_MIN),
            fields.text("node", ""),
            _parse_request(fields.text("f"), fields.object("arg")),
            fields.number("t", low=_NUMBER_MIN),
            line=line,
        )
        self._by_id[number] = operation
        self._history.operations.append(operation)

    def _check_unique_id(self, number: int) -> None:
        if number in self._by_id or number in self._watches:
            raise FieldError("id", f"{number} is the id of an earlier call")

    def _read_watch(self, fields: Fields) -> None:
        number = fields.number("id", low=_NUMBER_MIN)
        self._check_unique_id(number)
        key, range_end = fields.data("key"), fields.data("range_end", b"")
        self._watches[number] = Watch(key, range_end, fields.number("start_revision", low=1))

    def _read_reply(self, fields: Fields, line: int) -> None:
        number = fields.number("id", low=_NUMBER_MIN)
        if number not in self._watches:
            raise FieldError("id", f"watch {number} has not been started")
        if len(self._history.replies) >= OPERATIONS_MAX:
            raise FieldError("", f"more than {OPERATIONS_MAX} replies to watches")
        changes = tuple(_parse_change(item) for item in fields.objects("events", OPERATIONS_MAX))
        last = changes[-1].revision if changes else None
        revision = fields.number("revision", low=last or 1, default=last)
        at_ns = fields.number("t", low=_NUMBER_MIN)
        node = fields.text("node", "")
        request, result = self._watches[number], Events(changes)
        self._history.replies.append(
            Operation(number, number, node, request, at_ns, at_ns, "ok", revision, result, line=line)
        )

    def _read_end(self, kind: str, fields: Fields) -> None:
        number = fields.number("id", low=_NUMBER_MIN)
        operation = self._by_id.get(number)
        if operation is None:
            raise FieldError("id", f"call {number} has not been invoked")
        if number in self._ended:
            raise FieldError("id", f"call {number} has already ended")
        self._ended.add(number)
        default = operation.call_ns if kind == "info" else None
        at_ns = fields.number("t", low=_NUMBER_MIN, default=default)
        if at_ns < operation.call_ns:
            raise FieldError("t", f"is earlier than the invocation at {operation.call_ns}")
        if kind == "info":
            operation.gave_up_ns = at_ns
        else:
            operation.return_ns = at_ns
        if kind == "ok":
            operation.outcome = "ok"
            is_optional = isinstance(operation.request, LeaseRequest)
            operation.revision = fields.number(
                "revision", low=not is_optional, default=0 if is_optional else None
            )
            operation.result = _parse_result(operation.request, fields.object("resp"))
        else:
            operation.outcome = "fail" if kind == "fail" else "info"
        operation.error = fields.text("err", "")


def _parse_object(line: str) -> Fields:
    try:
        line.encode()  # fails for the surrogates that represent invalid bytes
        value = parse(json.loads, line.rstrip(", \r\n"))
    except UnicodeEncodeError as error:
        raise FieldError("", f"is not UTF-8 at byte {len(line[: error.start].encode())}") from None
    except RecursionError:
        raise FieldError("", "is nested too deeply") from None
    except ValueError as error:  # also raised for a number with thousands of digits
        text = error.msg if isinstance(error, json.JSONDecodeError) else "a number that is too long"
        raise FieldError("", f"is not JSON: {text}") from None
    return Fields(value, "")


def _parse_request(kind: str, fields: Fields) -> Request:
    if kind in ("grant", "renew", "revoke"):
        request: Request
        if kind == "grant":
            request = Grant(fields.number("ttl", low=1))
        else:
            request = (Renew if kind == "renew" else Revoke)(fields.number("lease", low=_NUMBER_MIN))
        fields.end()
        return request
    if kind != "txn":
        return _parse_op(kind, fields, "f")
    compares = tuple(_parse_compare(item) for item in fields.objects("compares", TXN_OPS_MAX))
    branches: list[tuple[Put | Delete | Range, ...]] = []
    for name in ("success", "failure"):
        ops = fields.objects(name, TXN_OPS_MAX)
        branches.append(tuple(_parse_op(op.text("f"), op, f"{op.path}.f") for op in ops))
    fields.end()
    return Txn(compares, *branches)


def _parse_op(kind: str, fields: Fields, where: str) -> Put | Delete | Range:
    request: Put | Delete | Range
    if kind == "put":
        prev_kv, lease = fields.flag("prev_kv"), fields.number("lease", low=_NUMBER_MIN, default=0)
        request = Put(fields.data("key"), fields.data("value"), prev_kv, lease)
    elif kind == "delete":
        request = Delete(fields.data("key"), fields.data("range_end", b""), fields.flag("prev_kv"))
    elif kind == "range":
        request = Range(fields.data("key"), fields.data("range_end", b""), fields.flag("serializable"))
    else:
        more = ", txn, grant, renew, revoke" if where == "f" else ""
        raise FieldError(where, f"is not one of put, delete, range{more}")
    fields.end()
    return request


def _parse_compare(fields: Fields) -> Compare:
    key, target = fields.data("key"), fields.text("target")
    expected: bytes | int
    if target == "value":
        expected = fields.data("expected")
    elif target in ("create", "mod", "version"):
        expected = fields.number("expected")
    else:
        raise FieldError(f"{fields.path}.target", "is not one of value, create, mod, version")
    fields.end()
    return Compare(key, target, expected)  # type: ignore[arg-type] # validated above


def _parse_result(request: Request, fields: Fields) -> Result:
    result: Result
    if isinstance(request, Put):
        result = PutResult(_parse_kv(fields.object("prev")) if fields.has("prev") else None)
    elif isinstance(request, Delete):
        result = DeleteResult(fields.number("deleted"), _parse_kvs(fields, "prev"))
    elif isinstance(request, Range):
        if not fields.has("kvs"):
            raise FieldError(f"{fields.path}.kvs", "is missing")
        result = RangeResult(_parse_kvs(fields, "kvs"))
    elif isinstance(request, Grant):
        result = LeaseResult(fields.number("lease", low=_NUMBER_MIN), fields.number("ttl", low=1))
    elif isinstance(request, Renew | Revoke):
        fields.number("lease", low=_NUMBER_MIN, default=request.lease)
        result = LeaseResult(request.lease, fields.number("ttl", default=0))
    else:
        assert isinstance(request, Txn), "not a client request"
        succeeded = fields.flag("succeeded", is_required=True)
        branch = request.success if succeeded else request.failure
        parts = fields.objects("results", TXN_OPS_MAX)
        if len(parts) != len(branch):
            raise FieldError(f"{fields.path}.results", f"has {len(parts)} items, expected {len(branch)}")
        results = [_parse_result(op, part) for op, part in zip(branch, parts, strict=True)]
        result = TxnResult(succeeded, tuple(results))  # type: ignore[arg-type] # txns are not nested
    fields.end()
    return result


def _parse_kvs(fields: Fields, name: str) -> tuple[Kv, ...]:
    return tuple(map(_parse_kv, fields.objects(name, OPERATIONS_MAX)))


def _parse_kv(fields: Fields) -> Kv:
    kv = Kv(
        fields.data("key"),
        fields.data("value"),
        fields.number("create_revision"),
        fields.number("mod_revision"),
        fields.number("version"),
        fields.number("lease", low=_NUMBER_MIN, default=0),
    )
    fields.end()
    return kv


def _parse_change(fields: Fields) -> Change:
    if fields.has("put"):
        key, value, create_revision, revision, version, lease = _parse_kv(fields.object("put"))
        change = Change(revision, key, value, create_revision, version, lease)
    else:
        key = fields.data("delete")
        change = Change(fields.number("revision", low=1), key, None)
    fields.end()
    return change
