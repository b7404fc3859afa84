"""A marker file that lets an empty member form a new cluster once, whatever its settings say.

deploy/install.sh creates it, and installs settings that never form a cluster. It is in the data directory, so
members that lose their data also lose the permission, and wait for a restore.
"""

import os
from contextlib import suppress
from typing import Final

from raft import sync_path

NAME: Final = "new-cluster"


def is_permitted(data_dir: str) -> bool:
    return os.path.exists(os.path.join(data_dir, NAME))


def revoke(data_dir: str) -> None:
    """Remove the marker, if there is one. Raises OSError."""
    with suppress(FileNotFoundError):
        os.unlink(os.path.join(data_dir, NAME))
        sync_path(data_dir)
