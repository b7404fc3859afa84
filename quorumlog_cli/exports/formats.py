"""The export format, and the two other formats that can be imported.

An export is JSON Lines, with keys and values as in `quorumlog_cli.console.output`:

    {"quorumlog_export":1,"revision":42}
    {"key":"greeting","value":"hello"}
    {"key":"photo","value":{"base64":"/9j/4A=="}}
    {"key":"token","value":"x","lease":"694d8123abcd","ttl_s":600,"cluster":"cdf818194e3a8c32","revision":40}
    {"end":true}

A file with a header line must also have an end line, so that truncation is detected. There is no count or
checksum, because users may edit the file. A file with neither line, such as the output of `grep`, is valid
too, so each key's line is self-contained. `lease`, `ttl_s` and `cluster` are also accepted on a separate
line, as `{"header":{...}}`, although exports are never written that way. The other two formats are:

    {"header":{...},"kvs":[{"key":BASE64,"value":BASE64,...}],"count":1}    etcdctl get -w json
    [{"key":TEXT,"flags":0,"value":BASE64}]                                 consul kv export

Plain text can happen to be valid base64, so the encoding of a value is determined by the surrounding fields,
and never guessed from its content. An unknown field is an error.
"""

from __future__ import annotations

import binascii
import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

import orjson

from quorumlog._text.printable import printable_json
from quorumlog_cli.console.format import short
from quorumlog_cli.console.output import BASE64_FIELD, ENCODING_FIELD, text_or_base64
from quorumlog_cli.console.typos import did_you_mean
from quorumlog_cli.exports.json_stream import InvalidFile, JsonStream

if TYPE_CHECKING:
    from kvstore.client import KeyValue

VERSION: Final = 1
LAST_LINE: Final = '{"end":true}'

_VERSION_FIELD: Final = "quorumlog_export"
_ENTRY_FIELDS: Final = ("key", "value", "lease")
_LEASE_FIELDS: Final = ("lease", "ttl_s", "cluster")
_KEY_LINE_FIELDS: Final = (*_ENTRY_FIELDS, "ttl_s", "cluster", "revision", "restored_from")
_FIRST_LINE_FIELDS: Final = (_VERSION_FIELD, "revision")
_ETCDCTL_FIELDS: Final = ("header", "kvs", "more", "count")
_TOP_FIELDS: Final = (*_KEY_LINE_FIELDS, _VERSION_FIELD, "end", *_ETCDCTL_FIELDS)
_ETCDCTL_ENTRY_FIELDS: Final = (*_ENTRY_FIELDS, "create_revision", "mod_revision", "version")
_CONSUL_ENTRY_FIELDS: Final = ("key", "flags", "value", "namespace", "partition")

_ID: Final = re.compile("-?[0-9a-fA-F]{1,16}")
_TTL_S_MAX: Final = 9_000_000_000
"""The longest TTL that etcd and quorumlog grant."""


class Entry(NamedTuple):
    """A key to import, and the line of the file where it begins."""

    line: int
    key: bytes
    value: bytes
    lease: int = 0

    @property
    def size_bytes(self) -> int:
        return len(self.key) + len(self.value)


@dataclass(slots=True)
class FileLease:
    """A lease as described by an import file."""

    ttl_s: int | None = None
    """The TTL; 0 if the lease had ended by the time of the export, or None if the file omits it."""
    revisions: tuple[int, ...] = ()
    """The revisions at which the source may have had this lease attached to its first key."""
    cluster_id: int = 0
    """The source cluster's id; 0 if the file omits it."""
    put_revision: int = 0
    """The revision at which the lease's first key was put; 0 if that key's line omits it."""
    restored_from: int = 0
    """The id of the backed-up cluster, if the source restored that key from a backup."""


def first_line(revision: int) -> str:
    return orjson.dumps({_VERSION_FIELD: VERSION, "revision": revision}).decode()


def entry_line(kv: KeyValue, ttl_s: int, cluster_id: int, restored_from: int = 0) -> str:
    """Return a key's export line. The other arguments matter only if the key has a lease: see `FileLease`.

    The line records the key's revision rather than the export's, so an unchanged key yields the same line.
    """
    fields: dict[str, object] = {"key": kv.key, "value": kv.value}
    if kv.lease:
        fields.update(lease=f"{kv.lease:x}", ttl_s=ttl_s, cluster=f"{cluster_id:x}", revision=kv.mod_revision)
        if restored_from:
            fields["restored_from"] = f"{restored_from:x}"
    return printable_json(orjson.dumps(fields, text_or_base64).decode())


class Reader:
    """Reads a file in any of the formats, or a concatenation of such files."""

    def __init__(self, file: BinaryIO) -> None:
        self._json = JsonStream(file)
        self._position = (1, 1)
        """The start position of the current object."""
        self._open_exports = 0
        self._revision: object = None
        """The revision in the latest header."""
        self._cluster_id: object = None
        """The cluster id in the latest etcdctl header."""
        self.leases: defaultdict[int, FileLease] = defaultdict(FileLease)
        self.notes: set[str] = set()
        """Non-fatal warnings about the file."""

    def entries(self) -> Iterator[Entry]:
        """Yield the entries. Raises InvalidFile or OSError, perhaps only after the last one."""
        stream = self._json
        if not stream.peek():
            raise InvalidFile("it is empty")
        while first := stream.peek():
            if first == "[":
                for _ in stream.items():
                    yield self._consul_entry()
            elif first == "{":
                yield from self._read_top_level_object()
            else:
                raise stream.expected(
                    "JSON from `quorumlog export`, `etcdctl get -w json` or `consul kv export`"
                )
            stream.take(",")
        if self._open_exports > 0:
            raise stream.error(f"the export is truncated: its last line, {LAST_LINE}, is missing")

    def _read_top_level_object(self) -> Iterator[Entry]:
        """Read a line of an export, or the whole output of etcdctl."""
        position = self._position = self._json.position()
        fields: dict[str, Any] = {}
        for name in self._json.fields():
            if name == ENCODING_FIELD:
                raise self._error(
                    "the output of `get -o text-json` cannot be imported: use `quorumlog export`"
                )
            self._check_name(name, _TOP_FIELDS, fields)
            fields[name] = None
            if name == "kvs":
                yield from self._etcdctl_entries()
                self._position = position
            elif name == "header":
                self._read_header()
            else:
                fields[name] = self._value(name)
            if name == _VERSION_FIELD and fields[name] != VERSION:
                raise self._error(f'"{name}" must be {VERSION}: this release reads no other version')
        if fields.keys() <= set(_KEY_LINE_FIELDS):
            yield self._export_entry(fields)
        elif _VERSION_FIELD in fields and fields.keys() <= set(_FIRST_LINE_FIELDS):
            self._open_exports += 1
            self._revision = fields.get("revision")
        elif fields == {"end": True}:
            self._open_exports -= 1
        elif not fields.keys() <= set(_ETCDCTL_FIELDS):
            raise self._error(f"these fields do not belong together: {', '.join(fields)}")
        elif fields.get("more"):
            self.notes.add("the file covers only part of its key range: etcdctl was run with --limit")

    def _export_entry(self, fields: dict[str, Any]) -> Entry:
        lease = self._id(fields, "lease")
        if lease:
            self._update_lease(self.leases[lease], fields)
        elif fields.keys() == {"key", "value", "ttl_s"}:  # hand-written: exports also have "cluster"
            raise self._error('"ttl_s" needs a "lease": without one, the key would never expire')
        return self._entry(self._text(fields, "key"), self._text(fields, "value"), lease)

    def _update_lease(self, lease: FileLease, fields: dict[str, Any]) -> None:
        if "ttl_s" in fields:
            lease.ttl_s = self._number(fields, "ttl_s", _TTL_S_MAX)
        cluster_id, restored_from = self._id(fields, "cluster"), self._id(fields, "restored_from")
        revision = self._number(fields, "revision", 2**63 - 1)
        if not lease.put_revision:
            lease.cluster_id = cluster_id or lease.cluster_id
            lease.put_revision, lease.restored_from = revision, restored_from

    def _number(self, fields: dict[str, Any], name: str, largest: int) -> int:
        number = fields.get(name, 0)
        if type(number) is not int or not 0 <= number <= largest:
            raise self._error(f'"{name}" must be a whole number from 0 to {largest}')
        return number

    def _id(self, fields: dict[str, Any], name: str) -> int:
        text = fields.get(name, "0")
        if not isinstance(text, str) or not _ID.fullmatch(text):
            raise self._error(f'"{name}" must be a hexadecimal id in double quotes')
        return int(text, 16)

    def _read_header(self) -> None:
        """Read the header of etcdctl's output, or the `header` line of a lease in an old export."""
        if self._json.peek() != "{":
            self._json.skip()
            return
        lease_fields: dict[str, Any] = {}
        for name in self._json.fields():
            if name in _LEASE_FIELDS:
                lease_fields[name] = self._value(name)
            elif name == "revision":
                self._revision = self._json.scalar()
            elif name == "cluster_id" and self._json.peek().isdigit():
                self._cluster_id = self._json.scalar()
            else:
                self._json.skip()
        if "lease" in lease_fields:
            self._require(lease_fields, "ttl_s")
            self._update_lease(self.leases[self._id(lease_fields, "lease")], lease_fields)

    def _etcdctl_entries(self) -> Iterator[Entry]:
        has_keys = has_values = False
        for _ in self._json.items():
            fields = self._read_object(_ETCDCTL_ENTRY_FIELDS)
            has_keys, has_values = True, has_values or "value" in fields
            lease = fields.get("lease", 0)
            if type(lease) is not int:
                raise self._error('"lease" must be a whole number')
            if lease and type(self._cluster_id) is int:
                self.leases[lease].cluster_id = self._cluster_id
            value = self._base64({"value": ""} | fields, "value")  # etcdctl omits an empty value
            yield self._entry(self._base64(fields, "key"), value, lease, fields.get("mod_revision"))
        if has_keys and not has_values:
            raise self._error(
                "no key has a value, as after `etcdctl get --keys-only`, so an import would erase them. "
                'If they really are all empty, add "value":"" to one key'
            )

    def _consul_entry(self) -> Entry:
        fields = self._read_object(_CONSUL_ENTRY_FIELDS)
        if "flags" not in fields:
            raise self._error(
                '"flags" is missing. If the values are in base64, as for `consul kv import`, add "flags":0 '
                "to each key. If they are text, write one object per line without the brackets"
            )
        if fields["flags"]:
            self.notes.add("Consul's flags are not imported: quorumlog keys have no flags")
        if {fields.get("namespace"), fields.get("partition")} - {None, "", "default"}:
            self.notes.add("Consul's namespaces and partitions are ignored: all keys share one key space")
        if fields.get("value", "") is None:
            fields["value"] = ""
        return self._entry(self._text(fields, "key"), self._base64(fields, "value"), 0)

    def _entry(self, key: bytes, value: bytes, lease: int, mod_revision: object = None) -> Entry:
        if not key:
            raise self._error("the key is empty")
        if not -(2**63) <= lease < 2**63:
            raise self._error("the lease id has more than 64 bits")
        if lease and not self.leases[lease].revisions:
            candidates = (self._revision, mod_revision)  # with --rev, etcdctl's header has a later revision
            self.leases[lease].revisions = tuple(
                number for number in candidates if type(number) is int and 0 < number < 2**63
            )
        return Entry(self._position[0], key, value, lease)

    def _read_object(self, names: Collection[str]) -> dict[str, Any]:
        self._json.peek()
        self._position = self._json.position()
        fields: dict[str, Any] = {}
        for name in self._json.fields():
            if name == _VERSION_FIELD:
                raise self._error("an export must not be in an array: write one object per line")
            self._check_name(name, names, fields)
            fields[name] = self._value(name)
        return fields

    def _check_name(self, name: str, names: Collection[str], earlier: Collection[str]) -> None:
        if name not in names:
            shown = short(name)
            raise self._json.error(f'unknown field "{shown}"{did_you_mean(shown, names)}')
        if name in earlier:
            raise self._json.error(f'"{name}" occurs twice')

    def _value(self, name: str) -> Any:
        """Read the value of a field. Binary data, `{"base64":"..."}`, becomes bytes."""
        if self._json.peek() != "{":
            return self._json.scalar()
        fields: dict[str, Any] = {}
        for inner in self._json.fields():
            if inner != BASE64_FIELD or fields:
                raise self._type_error(name)
            fields[name] = self._json.scalar()
        if not fields:
            raise self._type_error(name)
        return self._base64(fields, name)

    def _text(self, fields: dict[str, Any], name: str) -> bytes:
        value = self._require(fields, name)
        if isinstance(value, bytes):
            return value
        if not isinstance(value, str):
            raise self._type_error(name)
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise self._error(f'"{name}" is not valid Unicode: save the file as UTF-8') from None

    def _base64(self, fields: dict[str, Any], name: str) -> bytes:
        try:
            return binascii.a2b_base64(self._require(fields, name), strict_mode=True)
        except ValueError, TypeError:
            raise self._error(f'"{name}" is not valid base64') from None

    def _require(self, fields: dict[str, Any], name: str) -> Any:
        if name not in fields:
            raise self._error(f'"{name}" is missing')
        return fields[name]

    def _type_error(self, name: str) -> InvalidFile:
        return self._error(f'"{name}" must be a string in double quotes, or {{"base64":"..."}}')

    def _error(self, reason: str) -> InvalidFile:
        return self._json.error(reason, self._position)
