"""The file of --coordinator-signing-secret-file, which has a line for each secret."""

from __future__ import annotations

import asyncio
import logging
import stat
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from quorumlog._protocol.signing import Keys, parse_secrets
from quorumlog._text.files import decoded
from quorumlog_server.coordinator.reloading import ReloadedFile
from raft import ConfigError

logger = logging.getLogger("quorumlog.serve")


@asynccontextmanager
async def signing_keys(path: str) -> AsyncIterator[Callable[[], Keys]]:
    """Yield a function that returns the current keys of the file; none without a path. Raises ConfigError."""
    if not path:
        yield tuple
        return
    try:
        file = ReloadedFile(Path(path), _read)
    except (ValueError, OSError) as error:
        raise ConfigError([f"--coordinator-signing-secret-file: {error}"]) from None
    watching = asyncio.create_task(file.watch())
    try:
        yield lambda: file.value
    finally:
        watching.cancel()


def _read(path: Path) -> Keys:
    if path.stat().st_mode & stat.S_IROTH:
        logger.warning("%s can be read by every user of this machine: chmod o-r it", path)
    return parse_secrets(decoded(path.read_bytes()))
