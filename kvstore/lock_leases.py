"""Marks the leases of kvstore.client's locks and elections, by a pattern in their ids.

Such a client counts the TTL from when it sent the last renewal that was acknowledged. Once that has passed,
it considers the lease permanently lost, whatever response arrives later. So a leader may then revoke the
lease, even if the lease clock was stopped (`kvstore.tasks.lease_expiry`).
"""

from __future__ import annotations

from random import SystemRandom
from typing import Final

_RANDOM_BITS: Final = 40

LOCK_LEASES: Final = range(0x716C6F << _RANDOM_BITS, 0x716C70 << _RANDOM_BITS)
"""The ids of such leases. All other leases get smaller ones."""

KEPT_ALIVE_LEASES: Final = range(0x716C6E << _RANDOM_BITS, LOCK_LEASES.start)
"""The ids of the other leases that kvstore.client keeps alive. They are ordinary leases to a member, but an
undo spares their keys (`kvstore.client.undo`)."""

_PLAIN_LEASES: Final = range(1, KEPT_ALIVE_LEASES.start)


def new_lease(ids: range = _PLAIN_LEASES) -> int:
    """Return a new lease id. A client recognizes its grant by it, so `random.seed` must not affect it."""
    return SystemRandom().choice(ids)
