"""Packs several records into one compressed value (ADR 0049). Pure functions.

A packed value is `MAGIC` and a zlib stream. That has a line of JSON with the name and the length of each
record, and then their values. A finished transaction is packed in this way, and so is a segment of tombstones
(`coordinator.storage.tombstones`).
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import orjson

from coordinator.storage import keys

MAGIC: Final = b"\0z1"
"""No JSON value begins like this."""
LEVEL: Final = 3
"""Higher levels take twice as long for large values, and save a few percent."""
UNPACKED_BYTES_MAX: Final = 64 << 20
"""Far more than is ever packed. A damaged value must not use up the memory."""
CACHED_MAX: Final = 8
"""A reader asks for the records of a transaction one by one, so this many values are kept unpacked."""

_DICTIONARY: Final = (
    b'"status":"failed","reason":"","stopped":false,"started_by":"call_digests":["model":"tcc","confirm":"'
    b'cancel":"model":"msg","query_prepared":"model":"workflow","tags":["journal/00000000",["result/workflow"'
    b',[{"kind":"step","id":"type":"action","name":"data":"began":"ended":"worker":"custom_data":"{\\"name\\":'
    b' \\"\\", \\"service\\": \\"\\", \\"arguments\\": \\"[["request",["state",{"branches":[{"id":"01",'
    b'"urls":{"action":"https://","compensate":"http://"},"payload":"{\\"}],"listed":true,"digest":"",'
    b'"service":"",'
    b'"payload_digest":"{"owner":1,"v":1,"model":"saga","status":"succeed","began":,"created":1,"updated":1,'
    b'"due":,"attempts":2,"calls":{"01/action":{"status":"succeed","attempts":1,"number":1,"last":"done",'
    b'"ended":1},"finished":1,"finished_steady":1,"options":{"wait_result":true},"timeline":[{"number":1,'
    b'"branch_id":"01","op":"action","node":"","epoch":1,"started_unix_ms":1,"duration_ms":,"result":"done",'
    b'"status_code":200,"detail":"","retry_unix_ms":0}]}'
)
"""Text that most records have, which zlib then need not store. It is part of the format: never change it."""


def is_packed(value: bytes) -> bool:
    return value.startswith(MAGIC)


def pack(records: Mapping[str, bytes]) -> bytes:
    """Pack values with their names, and keep their order."""
    contents = orjson.dumps([(name, len(value)) for name, value in records.items()])
    compressor = zlib.compressobj(LEVEL, zdict=_DICTIONARY)
    return MAGIC + compressor.compress(b"".join((contents, b"\n", *records.values()))) + compressor.flush()


@lru_cache(CACHED_MAX)
def unpack(value: bytes) -> Mapping[str, bytes]:
    """Return what `pack` was given. Raises ValueError if the value is damaged."""
    decompressor, records = zlib.decompressobj(zdict=_DICTIONARY), {}
    try:
        data = decompressor.decompress(value[len(MAGIC) :], UNPACKED_BYTES_MAX)
        start = data.index(b"\n") + 1
        for name, length in orjson.loads(data[:start]):
            records[str(name)] = data[start : start + length]
            start += length
    except (zlib.error, TypeError, ValueError) as error:
        raise ValueError("not a packed value") from error
    if not (is_packed(value) and decompressor.eof and start == len(data)):
        raise ValueError("not a packed value")
    return records


def packed(gid: str, records: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the keys and values of a finished transaction once it is packed, given those that it has
    otherwise, in the order in which they were written. Index entries stay as they are."""
    group = keys.group(gid)
    own = {key.removeprefix(group): value for key, value in records.items() if key.startswith(group)}
    others = {key: value for key, value in records.items() if not key.startswith(group)}
    return others | {keys.state_key(gid): pack(own)}
