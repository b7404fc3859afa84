"""Reads and writes restored.json, the restore note, which records the backup that a cluster came from.

The backup's digest and the revision bump form the *base*, an input to the cluster id (backup/restore.py).
"""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvstore.pb.ack_pb2 import Recovery
from kvstore.snapshots.restore import REVISION_MAX, Base
from quorumlog_server.files.part_file import PartFile
from raft import StorageError

RESTORED_NAME: Final = "restored.json"


class DamagedNote(StorageError):
    """restored.json is readable but malformed."""


def read_base(data_dir: str) -> bytes:
    """Return the packed base from which this member's cluster was restored; empty if it was not restored.

    Raises StorageError if the file is unreadable.
    """
    base = _read(
        data_dir,
        lambda note: Base(bytes.fromhex(note["snapshot_sha256"]), int(note["bump_revision"])).packed(),
    )
    return base or b""


def read_recovery(data_dir: str) -> Recovery | None:
    """Return the recovery report that this member should publish, if any. Raises StorageError."""
    return _read(data_dir, lambda note: Recovery(**note["recovery"]) if "recovery" in note else None)


def read_labels(data_dir: str) -> tuple[tuple[str, str], ...]:
    """Return the labels that the member of this name had in the backup. Raises StorageError."""
    return _read(data_dir, lambda note: tuple(sorted(dict(note.get("labels", {})).items()))) or ()


def read_source(data_dir: str) -> tuple[int, int]:
    """Return the cluster id and the revision of the backup that this member's cluster was restored from, or
    zeros. An etcd snapshot has the id 0. For a member that joined after the restore, the result
    is (0, REVISION_MAX). Raises StorageError."""

    def parse(note: Any) -> tuple[int, int]:
        if "from_cluster" not in note:
            return 0, REVISION_MAX
        return 0 if note["from_cluster"] == "etcd" else int(note["from_cluster"], 16), int(note["revision"])

    return _read(data_dir, parse) or (0, 0)


def _read[T](data_dir: str, parse: Callable[[Any], T]) -> T | None:
    path = os.path.join(data_dir, RESTORED_NAME)
    try:
        with open(path, "rb") as file:
            return parse(json.load(file))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise StorageError(f"{path} cannot be read: {error.strerror or error}") from error
    except (ValueError, KeyError, TypeError, OverflowError) as error:
        raise DamagedNote(
            f"{path} is damaged ({type(error).__name__}). What to do: restore this member again"
        ) from error


def write_base(data_dir: str, packed: bytes) -> None:
    """Store the base from which a cluster was restored in an existing data directory.

    Raises StorageError, and ValueError if `packed` did not come from `read_base`.
    """
    base = Base.unpacked(packed)
    try:
        write_note(data_dir, base, {})
    except OSError as error:
        raise StorageError(
            f"{os.path.join(data_dir, RESTORED_NAME)} cannot be written: {error.strerror or error}"
        ) from error


def forget_base(data_dir: str) -> None:
    """Remove the note left by an earlier join attempt in a directory without an identity. Raises OSError."""
    Path(data_dir, RESTORED_NAME).unlink(missing_ok=True)


def write_note(directory: str, base: Base, extra_fields: dict[str, object]) -> None:
    """Write restored.json with `base` and `extra_fields`. Raises OSError."""
    content = {"snapshot_sha256": base.digest.hex(), "bump_revision": base.bump_revision, **extra_fields}
    with PartFile(os.path.join(directory, RESTORED_NAME)) as part:
        part.file.write(json.dumps(content, indent=1).encode() + b"\n")
        part.commit(replaces=True)
