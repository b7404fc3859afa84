"""Gives a store value files, and drives their collector."""

import re
from pathlib import Path

from kvstore.store import Store
from tests.support.kvstore.files import flip


def with_value_files(store: Store) -> Store:
    """Raise the format without a command, so that the log stays that of a store in the other layout."""
    state = store._overlay()
    store.raise_format(state)
    store._make_visible(state, store.applied_index, store._applied_term)
    return store


def value_files(store: Store) -> list[Path]:
    return sorted(Path(store._database.slot).glob("*.values"))


def value_bytes(store: Store) -> int:
    return sum(path.stat().st_size for path in value_files(store))


async def collect(store: Store) -> None:
    """Run one collection in a store that is not started."""
    await store._sweeper._collector.collect()


def damage(directory: str | Path, value: bytes) -> None:
    """Flip a bit of a random `value` in each file below `directory` that holds it."""
    mark = value[100:132]
    paths = [
        path
        for path in Path(directory).rglob("*")
        if path.suffix in (".values", ".ldb") and mark in path.read_bytes()
    ]
    assert paths, "the value is in no file"
    for path in paths:
        for found in re.finditer(re.escape(mark), path.read_bytes()):
            flip(str(path), found.start())
