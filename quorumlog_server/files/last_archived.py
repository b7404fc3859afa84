"""An empty file whose modification time says when an archiver last reported being up to date.

Without it, a restart would make a member forget an archiver that has stopped. An operator deletes it after
retiring the archiver.
"""

import asyncio
import logging
import os
from pathlib import Path
from typing import Final

from kvstore.server import ApiContext

logger = logging.getLogger("quorumlog.serve")

NAME: Final = "last-archived"
INTERVAL_S: Final = 5.0


def read(data_dir: str) -> float:
    """Return the Unix time, or 0 if there is no file. Raises OSError."""
    try:
        return os.stat(os.path.join(data_dir, NAME)).st_mtime
    except FileNotFoundError:
        return 0.0


def write(data_dir: str, unix_s: float) -> None:
    """Raises OSError."""
    path = Path(data_dir, NAME)
    path.touch(0o600)
    os.utime(path, (unix_s, unix_s))


async def keep_in_sync(data_dir: str, context: ApiContext) -> None:
    """Store each new `context.last_archived_unix_s`, and reset it if the file is deleted."""
    stored_s = context.last_archived_unix_s
    while True:
        await asyncio.sleep(INTERVAL_S)
        try:
            if (reported_s := context.last_archived_unix_s) != stored_s:
                await asyncio.to_thread(write, data_dir, reported_s)
                stored_s = reported_s
            elif stored_s and not await asyncio.to_thread(read, data_dir):
                context.last_archived_unix_s = stored_s = 0.0
        except OSError as error:
            logger.debug("cannot update %s: %s", NAME, error)
