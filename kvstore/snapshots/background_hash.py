"""Computes a backup's SHA-256 in a thread, so that the event loop need not.

On a CPU without SHA instructions, hashing is a third of the work of a backup.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import Final

JOB_BYTES: Final = 1024 * 1024
"""How much the thread gets at a time, since handing over a job takes the event loop's time."""


class BackgroundHash:
    """Hashes a stream while its next part is produced. Holds the data of at most two jobs."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()
        self._pieces: list[bytes] = []
        self._job: asyncio.Future[None] | None = None
        self._submitted_bytes = 0
        self.size_bytes = 0
        """The size of the stream so far."""

    async def update(self, piece: bytes) -> None:
        """Add a piece. This waits only if the thread has fallen behind."""
        self._pieces.append(piece)
        self.size_bytes += len(piece)
        if self.size_bytes - self._submitted_bytes >= JOB_BYTES:
            if self._job is not None:
                await self._job
            self._job = asyncio.get_running_loop().run_in_executor(None, self._add, self._pieces)
            self._pieces, self._submitted_bytes = [], self.size_bytes

    async def finish(self) -> hashlib._Hash:
        """Return the hash object, with all pieces added."""
        if self._job is not None:
            await self._job
        self._add(self._pieces)
        return self._hash

    def _add(self, pieces: list[bytes]) -> None:
        for piece in pieces:  # joining them first would be slower
            self._hash.update(piece)
