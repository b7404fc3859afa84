"""Readers of stored forms that are no longer written.

Those that are only a branch of today's reader stay there: a high-water slot of version 1
(storage/high_water.py), and a failures.json without `last_index` (json_machine/vote_files.py). Segments of
all versions are read alike (storage/record.py).
"""

from __future__ import annotations

import json
from typing import Any
from zlib import crc32


def complete_image_header(header: dict[str, Any]) -> dict[str, Any]:
    """Return the header of a JsonMachine's image that has no `header_crc32`, with a complete `history`.
    Raises ValueError if its history is damaged.

    The history may be missing, or have only the version. The record of outcomes then begins after the image.
    """
    history = header.get("history", [0])
    if header.get("history_crc32", crc32(b"[0]")) != crc32(json.dumps(history).encode()):
        raise ValueError("the checksum is wrong")
    index = header.get("applied_index")
    return header | {"history": history if len(history) > 1 else [*history, index, 0, index]}
