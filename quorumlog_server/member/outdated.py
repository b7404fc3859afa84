"""Recognizes members that are too old for this release, although their handshake does not show it.

Their published attributes do. This module can go once the previous release names its number
(raft/release.py).
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from kvstore.errors import ApiError
from kvstore.storage.errors import StateError
from kvstore.store import Store

JOURNAL_FORMAT_MIN: Final = 6
"""What the previous release publishes. A coordinator with less would misread today's workflows."""
POLL_S: Final = 0.5


async def track_outdated(store: Store, outdated: set[int]) -> None:
    """Keep the ids of those members in `outdated`, until cancelled.

    Run it after `publish_member`. Earlier, the state may show members as they were before their upgrades,
    and a member that refused them would never learn better.
    """
    while True:
        with suppress(ApiError, StateError):  # the state is being replaced
            published = store.published_members().items()
            outdated.clear()
            outdated.update(i for i, each in published if each.journal_format < JOURNAL_FORMAT_MIN)
        await asyncio.sleep(POLL_S)
