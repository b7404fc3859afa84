import os
import shutil
from pathlib import Path

COPIES_MAX = 50


def copy_state(source: str, target: str) -> str:
    """Copy a state while it is in use: what a process killed at this moment leaves.

    LevelDB compacts tables in its own thread. If files come or go during the copy, it belongs to no single
    moment and is restarted. Only a `*.log` may disappear, after its content has moved to a table, and the
    files of a state that was replaced.
    """
    for _ in range(COPIES_MAX):
        tables = _tables(source)
        if _copied(source, target) and _tables(source) == tables:
            return target
        shutil.rmtree(target)
    raise AssertionError("LevelDB has not left its tables alone for the time of a copy")


def _copied(source: str, target: str) -> bool:
    """Return whether every file of the state could be copied."""
    for directory, _, names in os.walk(source):
        copy = os.path.join(target, os.path.relpath(directory, source))
        os.makedirs(copy, exist_ok=True)
        for name in names:
            try:
                shutil.copy(os.path.join(directory, name), os.path.join(copy, name))
            except FileNotFoundError:
                if not name.endswith(".log") and directory == active_slot(source):
                    return False
    return True


def _tables(source: str) -> set[str]:
    if not os.path.exists(os.path.join(source, "active")):
        return set()  # between two states
    return {name for name in os.listdir(active_slot(source)) if not name.endswith(".log")}


def active_slot(path: str) -> str:
    """Return the directory of the LevelDB that holds the state in `path`."""
    with open(os.path.join(path, "active")) as file:
        return os.path.join(path, file.read().strip())


def flip(path: str | Path, offset: int) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0x40]))


def tables(path: str) -> list[str]:
    return tables_in(active_slot(path))


def tables_in(slot: str) -> list[str]:
    return sorted(os.path.join(slot, name) for name in os.listdir(slot) if name.endswith(".ldb"))
