"""Makes commits succeed as if their wait for a synchronous standby had been cancelled."""

from typing import Any
from unittest.mock import patch

from quorumlog.databases import NotReplicated, conflicts


def cancelled_waits() -> Any:
    """Return a context manager in which that happens to every commit of the library."""

    async def commit_alone(database: Any, commit: Any) -> NotReplicated:
        await commit()
        return NotReplicated("its wait for the standby was cancelled")

    return patch.object(conflicts, "commit_and_check", commit_alone)
