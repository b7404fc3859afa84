"""The number of this release, which a worker names in its heartbeats (ADR 0070)."""

from typing import Final

RELEASE: Final = 13
"""The minor version. It equals `raft.release.RELEASE`, which the library cannot import."""
