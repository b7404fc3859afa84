"""Small JSON files that are replaced as a whole, with a checksum.

The files are human-readable. The checksum detects bit flips and manual edits, which could turn one id into
another.
"""

import json
from collections.abc import Mapping
from typing import Any
from zlib import crc32

from raft.core.membership_codec import MEMBERSHIP_BYTES_MAX
from raft.storage.disk import Disk, replace_file
from raft.storage.errors import CorruptIdentity, FormatTooNew

JSON_FORMAT_VERSION = 1
JSON_BYTES_MAX = 4 * 1024 * 1024 + 2 * MEMBERSHIP_BYTES_MAX
"""Larger than any valid file. installing.json contains a hex-encoded configuration."""
_CHECKSUM = "crc32"


def write_json(disk: Disk, directory: str, name: str, content: Mapping[str, Any]) -> None:
    """Replace the file `name` by `content`, durably and atomically.

    Raises OSError. The file is then either the old or the new one.
    """
    body = {"format": JSON_FORMAT_VERSION, **content}
    text = json.dumps({**body, _CHECKSUM: _checksum(body)}, indent=2, sort_keys=True) + "\n"
    replace_file(disk, directory, name, text.encode())


def read_json(disk: Disk, directory: str, name: str) -> dict[str, Any]:
    """Return what `write_json` wrote. Raises FileNotFoundError, CorruptIdentity, FormatTooNew, OSError."""
    path = f"{directory}/{name}"
    file = disk.open(path)
    try:
        size = file.size()
        if size > JSON_BYTES_MAX:
            raise CorruptIdentity(path, f"the file is {size} bytes, over the limit of {JSON_BYTES_MAX}")
        raw = file.read_at(size, 0)
    finally:
        file.close()
    return parse_json(raw, path)


def parse_json(raw: bytes, path: str) -> dict[str, Any]:
    """Return the content of the file `path`, whose bytes are `raw`. Raises CorruptIdentity, FormatTooNew."""
    try:
        content = json.loads(raw.decode())
    except ValueError, RecursionError:
        raise CorruptIdentity(path, "the file is not JSON; it was damaged or written by hand") from None
    if not isinstance(content, dict):
        raise CorruptIdentity(path, "the file does not hold a JSON object")
    version = content.get("format")
    if isinstance(version, int) and version > JSON_FORMAT_VERSION:
        raise FormatTooNew(path, version, JSON_FORMAT_VERSION)
    checksum = content.pop(_CHECKSUM, None)
    if version != JSON_FORMAT_VERSION or checksum != _checksum(content):
        raise CorruptIdentity(path, "the checksum is wrong; the file was damaged or changed by hand")
    return content


def _checksum(content: Mapping[str, Any]) -> str:
    return f"{crc32(json.dumps(content, sort_keys=True).encode()):08x}"
