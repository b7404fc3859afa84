"""The file that keeps a member stopped after it has learned that it founded its cluster a second time.

Without it, a supervisor would restart the member, and it would acknowledge more writes each time before a
member of the first cluster reached it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from raft import SecondCluster, sync_path

NAME: Final = "second-cluster"


def record(data_dir: str, error: SecondCluster) -> None:
    """Create the file, with the error as its text. Raises OSError."""
    Path(data_dir, NAME).write_text(f"{error}\n", encoding="utf-8")
    sync_path(data_dir)


def forget(data_dir: str) -> None:
    Path(data_dir, NAME).unlink(missing_ok=True)


def check(data_dir: str) -> None:
    """Raise SecondCluster if the file exists."""
    if (path := Path(data_dir, NAME)).exists():
        raise SecondCluster(
            f"{data_dir} belongs to a second cluster with the id of an existing one, and may hold writes "
            "that the first one lacks. What to do: move it away, and join the first cluster (`quorumlog "
            f"manual members`). If the first cluster is gone for good, delete {path} instead"
        )
