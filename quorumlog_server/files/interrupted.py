"""Recognizes a data directory in which force-new-cluster was interrupted. See new_cluster.py."""

import os
from glob import escape, glob
from typing import Final

KEPT_PREFIX: Final = "old-cluster-"
"""The name prefix of the directory that keeps the old data."""
NEW: Final = "new"
"""The staging directory for the new member, inside the directory that keeps the old data."""
IDENTITY: Final = "identity.json"


def unfinished(data_dir: str) -> str | None:
    """Return the directory of the old data if force-new-cluster was interrupted; None if it was not."""
    staged = glob(os.path.join(escape(data_dir), f"{KEPT_PREFIX}*", NEW))
    old_data_dirs = map(os.path.dirname, staged)
    return next((path for path in old_data_dirs if os.path.exists(os.path.join(path, IDENTITY))), None)


def interruption(data_dir: str) -> str | None:
    """Return an error message if force-new-cluster was interrupted, or None. Without this check, the
    directory would be reported as damaged or unused."""
    if unfinished(data_dir) is None:
        return None
    return (
        f"{data_dir}: force-new-cluster was interrupted here. What to do: run it again with quorumlog "
        f"force-new-cluster --data-dir {data_dir}"
    )
