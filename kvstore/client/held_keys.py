"""Recognizes the keys of locks, elections and registrations, which `Client.undo_to` leaves to their holders.

A holder notices only at its next renewal that its key is gone, if at all. The store does not record whether
anybody renews a lease, so these keys are told from keys with a TTL by their names and lease ids.
"""

from __future__ import annotations

from kvstore import registry
from kvstore.client.results import KeyValue
from kvstore.lock_leases import KEPT_ALIVE_LEASES, LOCK_LEASES


def is_held(kv: KeyValue) -> bool:
    """Return whether a client relies on this key for as long as it keeps the key's lease alive."""
    return bool(kv.lease) and (
        _is_lock(kv)
        or kv.key.startswith(registry.PREFIX)
        or kv.lease in KEPT_ALIVE_LEASES
        or kv.lease in LOCK_LEASES
    )


def is_released_by_delete(kv: KeyValue) -> bool:
    """Return whether this is a lock of one of etcd's clients, which delete the key and keep the lease.
    If the key were restored, nobody would release it again."""
    return _is_lock(kv) and kv.lease not in LOCK_LEASES


def _is_lock(kv: KeyValue) -> bool:
    return bool(kv.lease) and kv.key.endswith(b"/%x" % kv.lease)
