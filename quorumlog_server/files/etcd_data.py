"""Recognizes etcd's data, so that no member starts with an empty store in its place."""

import os
from glob import escape, glob
from typing import Final

HOW_TO_MIGRATE: Final = (
    "save a snapshot with `etcdctl snapshot save`, and restore it into a new data directory with `quorumlog "
    "snapshot restore`: see `quorumlog manual migrating-from-etcd`"
)

_WAL_FILE: Final = "????????????????-????????????????.wal"
_PATTERNS: Final = ("member/snap", "member/wal", "*/member/snap/db", "snap/db", f"wal/{_WAL_FILE}", _WAL_FILE)
"""Glob patterns that match in etcd's --data-dir, its parent, its `member` directory, and --wal-dir."""


def has_etcd_data(path: str) -> bool:
    return any(glob(os.path.join(escape(path), pattern)) for pattern in _PATTERNS)


def check_first_start(data_dir: str, etcd_data_dir: str) -> list[str]:
    """Return an error if a new member in `data_dir` would replace an etcd member.

    `etcd_data_dir` is where etcd would keep its data with the same settings.
    """
    return [
        f"{path} has etcd's data, which quorumlog cannot read: this member would start without its keys and "
        f"users. What to do: {HOW_TO_MIGRATE}. For an empty store, use another --data-dir"
        for path in dict.fromkeys((data_dir, etcd_data_dir))
        if has_etcd_data(path)
    ]


def check_left_behind(path: str) -> list[str]:
    """Return a warning if etcd has data at `path` but the member may start anyway, because it was given
    another directory or already exists there."""
    if not has_etcd_data(path):
        return []
    return [f"{path} has etcd's data, which this member does not serve. To move it, {HOW_TO_MIGRATE}"]
