"""Gives a store value files, and drives their collector."""

from __future__ import annotations

from pathlib import Path

from kvstore.store import Store


def with_value_files(store: Store) -> Store:
    """Raise the format without a command, so that the log stays that of a store in the other layout."""
    state = store._overlay()
    store.raise_format(state)
    store._commit(state, store.applied_index, store._applied_term)
    return store


def value_files(store: Store) -> list[Path]:
    return sorted(Path(store._database.slot).glob("*.values"))


def value_bytes(store: Store) -> int:
    return sum(path.stat().st_size for path in value_files(store))


async def collect(store: Store) -> None:
    """Run one collection in a store that is not started."""
    await store._sweeper._collector.collect()
