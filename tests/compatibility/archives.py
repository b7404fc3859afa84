"""An archive has the files that a scenario left, and the answers that the release gave about them."""

import json
import tarfile
from pathlib import Path
from typing import Any

_EXPECTED = "expected.json"
_LEFT_OUT = {"LOCK", "LOG", "LOG.old", "faults.sock", "reserve"}


def pack(directory: Path, expected: Any, archive: Path) -> None:
    def without_leftovers(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = Path(entry.name)
        is_output = len(path.parts) == 1 and path.suffix == ".log"
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return None if is_output or path.name in _LEFT_OUT else entry

    (directory / _EXPECTED).write_text(json.dumps(expected, indent=1))
    with tarfile.open(archive, "w:xz") as tar:
        tar.add(directory, ".", filter=without_leftovers)


def unpack(archive: Path, directory: Path) -> Any:
    """Extract the files, and return the answers."""
    with tarfile.open(archive) as tar:
        tar.extractall(directory, filter="data")
    return json.loads((directory / _EXPECTED).read_text())


def like(found: Any, expected: Any) -> Any:
    """Return an answer without the fields that the expected one lacks. A later release may add some."""
    match found, expected:
        case dict(), dict():
            return {key: like(value, expected[key]) for key, value in found.items() if key in expected}
        case list(), list() if len(found) == len(expected):
            return list(map(like, found, expected, strict=False))
    return found
