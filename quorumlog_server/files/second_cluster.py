"""A marker file that prevents a member from starting after it has detected a split brain.

That happens if members start with empty directories and form a second cluster with the id of an existing one.
Without the marker, a supervisor would keep restarting the member, and it would acknowledge more writes each
time until a member of the first cluster contacted it.
"""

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
    if (path := Path(data_dir, NAME)).exists():
        raise SecondCluster(
            f"{data_dir} belongs to a cluster that was founded twice. Do not delete it: either cluster may "
            "have the real data. What to do: if the other cluster has the data you need, rename this "
            "directory and join that cluster (`quorumlog manual members`). If this one has it, permanently "
            f"stop the other cluster's members and delete the file {path}"
        )
