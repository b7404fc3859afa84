"""Marks the leases of kvstore.client's locks and elections, by a pattern in their ids.

Such a client counts the TTL from when it sent the last renewal that was acknowledged. Once that has passed,
it considers the lease permanently lost, whatever response arrives later. So a leader may then revoke the
lease, even if the lease clock was stopped (`kvstore.tasks.lease_expiry`).

Members that run release c576c7b or c5f6273 treat it as an ordinary lease.
"""

from __future__ import annotations

import random
from typing import Final

_RANDOM_BITS: Final = 40

LOCK_LEASES: Final = range(0x716C6F << _RANDOM_BITS, 0x716C70 << _RANDOM_BITS)
"""The ids of such leases. Servers choose smaller ones for all other leases."""


def new_lock_lease() -> int:
    """Return a new random lock lease id."""
    return LOCK_LEASES.start + random.getrandbits(_RANDOM_BITS)
