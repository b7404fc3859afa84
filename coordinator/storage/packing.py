"""Packs several records into one compressed value (ADR 0049). Pure functions.

A packed value is `MAGIC` followed by a zlib stream. The stream holds one JSON line with each record's name
and length, then the record values. Finished transactions and tombstone segments
(`coordinator.storage.tombstones`) use this format.
"""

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
"""Far above any real packed size. It stops a corrupt value from exhausting memory."""
CACHED_MAX: Final = 8
"""The number of unpacked values to cache, since readers fetch a transaction's records one by one."""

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
"""A zlib preset dictionary of text that most records contain. It is part of the format: never change it."""


def is_packed(value: bytes) -> bool:
    return value.startswith(MAGIC)


def pack(records: Mapping[str, bytes]) -> bytes:
    """Pack values with their names, and keep their order."""
    contents = orjson.dumps([(name, len(value)) for name, value in records.items()])
    compressor = zlib.compressobj(LEVEL, zdict=_DICTIONARY)
    return MAGIC + compressor.compress(b"".join((contents, b"\n", *records.values()))) + compressor.flush()


@lru_cache(CACHED_MAX)
def unpack(value: bytes) -> Mapping[str, bytes]:
    """The inverse of `pack`. Raises ValueError if the value is corrupt."""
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
    """Return the packed keys and values of a finished transaction, given its unpacked records in write order.
    Index entries are unchanged."""
    group = keys.group(gid)
    own = {key.removeprefix(group): value for key, value in records.items() if key.startswith(group)}
    others = {key: value for key, value in records.items() if not key.startswith(group)}
    return others | {keys.state_key(gid): pack(own)}
