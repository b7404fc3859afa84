"""Recognizes etcd's data, so that no member starts with an empty store in its place."""

from __future__ import annotations

import os
from glob import escape, glob
from typing import Final

HOW_TO_MIGRATE: Final = (
    "save a snapshot with `etcdctl snapshot save`, and restore it into a new data directory with `quorumlog "
    "snapshot restore`: see `quorumlog manual migrating-from-etcd`"
)

_WAL_FILE: Final = "????????????????-????????????????.wal"
_PATTERNS: Final = ("member/snap", "member/wal", "*/member/snap/db", "snap/db", f"wal/{_WAL_FILE}", _WAL_FILE)
"""What is in etcd's --data-dir, in the directory above it, in the directory `member`, and in --wal-dir."""


def has_etcd_data(path: str) -> bool:
    """Return whether etcd has used the directory at `path`."""
    return any(glob(os.path.join(escape(path), pattern)) for pattern in _PATTERNS)


def check_first_start(data_dir: str, etcd_data_dir: str) -> list[str]:
    """Return an error if a new member in `data_dir` would take the place of an etcd.

    `etcd_data_dir`: where etcd keeps its data with the same settings.
    """
    return [
        f"{path} has etcd's data, which quorumlog cannot read: this member would start without its keys and "
        f"users. What to do: {HOW_TO_MIGRATE}. For an empty store, give another --data-dir"
        for path in dict.fromkeys((data_dir, etcd_data_dir))
        if has_etcd_data(path)
    ]


def check_left_behind(path: str) -> list[str]:
    """Return a warning if etcd has data at `path`, although a member may start: it was given another
    directory, or it exists there already."""
    if not has_etcd_data(path):
        return []
    return [f"{path} has etcd's data, which this member does not serve. To move it, {HOW_TO_MIGRATE}"]
