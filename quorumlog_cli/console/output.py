"""Prints results as plain text, human-readable tables or JSON.

The JSON matches `etcdctl -w json`: etcd's field names, bytes in base64, zero-valued fields omitted, and
64-bit integers as JSON numbers. The text-json format uses text instead of base64, so the functions that build
JSON leave keys and values as bytes for `Output.json` to encode.

In text-json and in exports, binary data (anything that is not UTF-8 or contains a null byte) becomes an
object, `{"base64":"/wA="}`, so that no bytes are lost and a program cannot mistake it for text.
"""

from __future__ import annotations

import binascii
import io
import sys
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from quorumlog._text.printable import printable, printable_json, printable_lines
from quorumlog_cli.console.exits import drop_output

if TYPE_CHECKING:
    from kvstore.client import (
        AckReport,
        AppliedWithFault,
        DeleteResult,
        Header,
        KeyValue,
        Member,
        MemberAddResult,
        MemberListResult,
        MemberStatus,
        NothingWritten,
        Operation,
        OpResult,
        PutResult,
        RangeResult,
        Txn,
        TxnResult,
        WatchEvent,
    )

JSON_FORMATS: Final = ("json", "text-json")
FORMATS: Final = ("simple", "table", *JSON_FORMATS)

_CELL_CHARACTERS_MAX: Final = 60
"""Tables truncate longer keys and values, and mark them. The other formats show them completely."""
BASE64_FIELD: Final = "base64"
ENCODING_FIELD: Final = "encoding"


class OutputError(Exception):
    """The output could not be written. `__cause__` is the OSError."""


class Output:
    """Standard output in one of the formats. Methods that print raise OutputError."""

    def __init__(self, output_format: str, *, is_hex: bool, stream: BinaryIO | None = None) -> None:
        self.format = output_format
        self.is_hex = is_hex
        # If the caller closed standard output (`>&-`), the output is dropped.
        self._stream: BinaryIO = stream or (sys.stdout.buffer if sys.stdout is not None else io.BytesIO())
        self.is_terminal = self._stream.isatty()

    @property
    def is_json(self) -> bool:
        return self.format in JSON_FORMATS

    @property
    def is_table(self) -> bool:
        return self.format == "table"

    def text(self, data: bytes) -> bytes:
        """Format a key or value as plain text: unchanged for programs, sanitized for a terminal."""
        if self.is_hex:
            return data.hex().encode()
        return printable_lines(_decoded(data)).encode() if self.is_terminal else data

    def cell(self, data: bytes) -> str:
        """Format a key or value as a table cell: printable, on one line, and truncated if long."""
        shown = data.hex() if self.is_hex else printable(_decoded(data))
        if len(shown) > _CELL_CHARACTERS_MAX:
            return f"{shown[:_CELL_CHARACTERS_MAX]}... ({len(data)} bytes)"
        return shown

    def write(self, data: bytes) -> None:
        try:
            self._stream.write(data)
        except OSError as error:
            raise OutputError from error

    def line(self, text: str | bytes) -> None:
        """Print a line. Only bytes, as returned by the `text` method, may contain line breaks."""
        self.write((text if isinstance(text, bytes) else printable(text).encode()) + b"\n")

    def lines(self, lines: Iterable[bytes]) -> None:
        """Print lines returned by the `text` method, in one write."""
        self.write(b"\n".join([*lines, b""]))

    def text_lines(self, lines: Iterable[str]) -> None:
        for line in lines:
            self.line(line)

    def result(self, *lines: str | bytes, json: Any) -> None:
        """Print a result as lines of text, or as JSON."""
        if self.is_json:
            self.json(json)
        else:
            for line in lines:
                self.line(line)

    def json(self, value: Any, *, is_list_of_keys: bool = False) -> None:
        """Print one line of JSON. Bytes in `value` become base64, or text if the format is text-json.

        A list of keys may be long, so orjson encodes it. Other values are not worth its import time, and it
        rejects some: file names that are not UTF-8, and user-supplied numbers beyond 64 bits.
        """
        is_text = self.format == "text-json"
        value, convert = (_with_encoding(value), text_or_base64) if is_text else (value, _base64)
        if is_list_of_keys:
            import orjson

            line = orjson.dumps(value, convert).decode()
        else:
            import json  # imported late: it takes 5 ms, and plain text does not need it

            line = json.dumps(value, ensure_ascii=not is_text, separators=(",", ":"), default=convert)
        self.line(printable_json(line).encode())

    def table(self, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Print aligned columns."""
        from quorumlog_cli.console.format import columns  # imported late: plain text does not need it

        self.text_lines(columns(list(map(printable, row)) for row in (header, *rows)))

    def rows(self, header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
        """Print rows as a table, or in plain text as comma-separated lines without the header."""
        if self.is_table:
            self.table(header, rows)
        else:
            self.text_lines(map(", ".join, rows))

    def properties(self, rows: Iterable[tuple[str, str]]) -> None:
        """Print names and values as a table, or in plain text as lines of "name: value"."""
        if self.is_table:
            self.table(("WHAT", "VALUE"), rows)
        else:
            self.text_lines(map(": ".join, rows))

    def flush(self) -> None:
        try:
            self._stream.flush()
        except OSError as error:
            raise OutputError from error

    def flush_quietly(self) -> None:
        """Flush the output, ignoring errors, after a more important failure."""
        try:
            self.flush()
        except OutputError:
            drop_output()


def _decoded(data: bytes) -> str:
    return data.decode("utf-8", "backslashreplace")


def number_of_keys(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


def table_of_kvs(output: Output, kvs: Iterable[KeyValue]) -> None:
    output.table(
        ("KEY", "VALUE", "CREATED", "MODIFIED", "VERSION", "LEASE"),
        [
            (
                output.cell(kv.key),
                output.cell(kv.value),
                str(kv.create_revision),
                str(kv.mod_revision),
                str(kv.version),
                f"{kv.lease:x}" if kv.lease else "",
            )
            for kv in kvs
        ],
    )


def print_kvs(output: Output, kvs: Iterable[KeyValue]) -> None:
    """Print keys and values on alternating lines, as etcdctl does."""
    output.lines(output.text(data) for kv in kvs for data in (kv.key, kv.value))


def print_range(output: Output, result: RangeResult, *, count_only: bool, keys_only: bool) -> None:
    if count_only:
        output.line(str(result.count))
    elif keys_only:
        output.lines(output.text(kv.key) for kv in result.kvs)
    else:
        print_kvs(output, result.kvs)


def print_result(output: Output, operation: Operation, result: OpResult) -> None:
    """Print the result of `operation` as plain text. Transactions use this for each operation."""
    from kvstore.client import DeleteResult, PutResult, Range, RangeResult, Txn

    if isinstance(result, PutResult):
        output.line("OK")
        if result.prev_kv is not None:
            print_kvs(output, [result.prev_kv])
    elif isinstance(result, DeleteResult):
        output.line(str(result.deleted))
        print_kvs(output, result.prev_kvs)
    elif isinstance(result, RangeResult):
        assert isinstance(operation, Range)
        print_range(output, result, count_only=operation.count_only, keys_only=operation.keys_only)
    elif isinstance(operation, Txn):
        print_txn(output, operation, result)


def print_branch(output: Output, succeeded: bool) -> None:
    output.line("SUCCESS" if succeeded else "FAILURE")


def print_txn(output: Output, txn: Txn, result: TxnResult) -> None:
    """Print which branch was taken, and the results of its operations."""
    print_branch(output, result.succeeded)
    operations = txn.success if result.succeeded else txn.failure
    for operation, response in zip(operations, result.responses, strict=True):
        output.line("")
        print_result(output, operation, response)


# JSON. `_without_zeros` stands in for Go's "omitempty".


def _without_zeros(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value}


def _base64(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode("ascii")


def header_json(header: Header) -> dict[str, Any]:
    return _without_zeros(
        {
            "cluster_id": header.cluster_id,
            "member_id": header.member_id,
            "revision": header.revision,
            "raft_term": header.raft_term,
        }
    )


def kv_json(kv: KeyValue) -> dict[str, Any]:
    fields = {
        "key": kv.key,
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "value": kv.value,
    }
    if kv.lease:
        fields["lease"] = kv.lease
    return fields if all(fields.values()) else _without_zeros(fields)


def event_json(event: WatchEvent) -> dict[str, Any]:
    fields: dict[str, Any] = {"type": event.kind, "kv": kv_json(event.kv)}
    if event.prev_kv is not None:
        fields["prev_kv"] = kv_json(event.prev_kv)
    return fields


def put_json(result: PutResult) -> dict[str, Any]:
    fields: dict[str, Any] = {"header": header_json(result.header)}
    if result.prev_kv is not None:
        fields["prev_kv"] = kv_json(result.prev_kv)
    return fields | _ack_json(result.ack)


def _ack_json(ack: AckReport | None) -> dict[str, Any]:
    """Return the acknowledgements, if the server reported any. etcdctl has no such field."""
    return {"ack": ack._asdict()} if ack is not None else {}


def executed_json(error: AppliedWithFault | NothingWritten) -> dict[str, Any]:
    """Return what is known about a write that was executed, but still failed; empty if nothing is."""
    from kvstore.client import DeleteResult, NothingWritten, PolicyUnmet, PutResult, TxnResult

    match error.result:
        case PutResult():
            fields = put_json(error.result)
        case DeleteResult():
            fields = delete_json(error.result) | {"deleted": error.result.deleted}
        case TxnResult():
            fields = txn_json(error.result)
        case _ if isinstance(error, PolicyUnmet | NothingWritten):
            fields = {"header": _without_zeros({"revision": error.revision}), **_ack_json(error.ack)}
        case _:
            fields = {}
    # Unlike in a response, false and 0 are explicit, since a missing field means "unknown" here.
    return fields if error.succeeded is None else fields | {"succeeded": error.succeeded}


def range_json(result: RangeResult) -> dict[str, Any]:
    fields = {"kvs": [kv_json(kv) for kv in result.kvs], "more": result.more, "count": result.count}
    return {"header": header_json(result.header), **_without_zeros(fields)}


def delete_json(result: DeleteResult) -> dict[str, Any]:
    fields = {"deleted": result.deleted, "prev_kvs": [kv_json(kv) for kv in result.prev_kvs]}
    return {"header": header_json(result.header), **_without_zeros(fields), **_ack_json(result.ack)}


def txn_json(result: TxnResult) -> dict[str, Any]:
    fields = {
        "succeeded": result.succeeded,
        "responses": [{"Response": _response_json(response)} for response in result.responses],
    }
    return {"header": header_json(result.header), **_without_zeros(fields), **_ack_json(result.ack)}


def _response_json(result: OpResult) -> dict[str, Any]:
    from kvstore.client import DeleteResult, PutResult, RangeResult

    if isinstance(result, PutResult):
        return {"response_put": put_json(result)}
    if isinstance(result, RangeResult):
        return {"response_range": range_json(result)}
    if isinstance(result, DeleteResult):
        return {"response_delete_range": delete_json(result)}
    return {"response_txn": txn_json(result)}


def members_json(result: MemberListResult) -> dict[str, Any]:
    members = list(map(_member_json, result.members))
    return {"header": header_json(result.header), **_without_zeros({"members": members})}


def member_add_json(result: MemberAddResult) -> dict[str, Any]:
    return {
        "header": header_json(result.header),
        "member": _member_json(result.member),
        "members": list(map(_member_json, result.members)),
    }


def _member_json(member: Member) -> dict[str, Any]:
    return _without_zeros(
        {
            "ID": member.member_id,
            "name": member.name,
            "peerURLs": list(member.peer_urls),
            "clientURLs": list(member.client_urls),
            "isLearner": member.is_learner,
        }
    )


def status_json(status: MemberStatus) -> dict[str, Any]:
    fields = {
        "version": status.version,
        "dbSize": status.db_size_bytes,
        "leader": status.leader,
        "raftIndex": status.raft_index,
        "raftTerm": status.raft_term,
        "raftAppliedIndex": status.raft_applied_index,
        "errors": list(status.errors),
        "dbSizeInUse": status.db_size_in_use_bytes,
        "isLearner": status.is_learner,
        "release": status.release,
        "leaderReason": status.leader_reason,
        "storageFormat": status.storage_format,
    }
    return {"header": header_json(status.header), **_without_zeros(fields)}


def _with_encoding(value: Any) -> Any:
    """Add the encoding to a result with keys. A word such as "user" is also valid base64, so `import` would
    mistake an unmarked result for etcdctl's output."""
    return {ENCODING_FIELD: "text", **value} if isinstance(value, dict) and "kvs" in value else value


def text_or_base64(data: bytes) -> str | dict[str, str]:
    try:
        if 0 not in data:
            return data.decode()
    except UnicodeDecodeError:
        pass
    return {BASE64_FIELD: _base64(data)}
