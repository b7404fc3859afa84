"""Reserves a lease id range for the locks and elections of kvstore.client.

The client measures the TTL from when it sent the last acknowledged renewal. Once the TTL has elapsed, it
considers the lease permanently lost, whatever response arrives later. A leader may therefore revoke the lease
at that point, even if the lease clock was stopped (`kvstore.tasks.lease_expiry`).
"""

from random import SystemRandom
from typing import Final

_RANDOM_BITS: Final = 40

LOCK_LEASES: Final = range(0x716C6F << _RANDOM_BITS, 0x716C70 << _RANDOM_BITS)
"""Lock and election lease ids. All other leases get smaller ids."""

KEPT_ALIVE_LEASES: Final = range(0x716C6E << _RANDOM_BITS, LOCK_LEASES.start)
"""Ids of the other leases that kvstore.client keeps alive. Members treat them as ordinary leases, but an undo
skips their keys (`kvstore.client.undo`)."""

_PLAIN_LEASES: Final = range(1, KEPT_ALIVE_LEASES.start)


def new_lease(ids: range = _PLAIN_LEASES) -> int:
    """Return a random lease id. Clients identify their grant by the id, so it must ignore `random.seed`."""
    return SystemRandom().choice(ids)
