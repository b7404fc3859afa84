"""Readers for on-disk formats that are no longer written.

Formats that need only a branch in the current reader are handled there: version 1 high-water slots
(storage/high_water.py), and a failures.json without `last_index` (replicas/vote_files.py). All segment
versions share one reader (storage/record.py).
"""

import json
from typing import Any
from zlib import crc32


def complete_image_header(header: dict[str, Any]) -> dict[str, Any]:
    """Upgrade a JsonMachine image header that has no `header_crc32` by completing its `history`. Raises
    ValueError if the history is corrupt.

    The history may be missing, or have only the version. The record of outcomes then begins after the image.
    """
    history = header.get("history", [0])
    if header.get("history_crc32", crc32(b"[0]")) != crc32(json.dumps(history).encode()):
        raise ValueError("the checksum is wrong")
    index = header.get("applied_index")
    return header | {"history": history if len(history) > 1 else [*history, index, 0, index]}
