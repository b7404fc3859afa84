"""The release number, which a worker reports in its heartbeats (ADR 0070)."""

from typing import Final

RELEASE: Final = 15
"""The minor version. It equals `raft.release.RELEASE`, which the library cannot import."""
