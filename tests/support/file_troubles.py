"""What can happen to one file or folder of a stopped member, and how an operator puts it back."""

import ctypes
import os
import shutil
from contextlib import contextmanager
from pathlib import Path

_CAPABILITY_VERSION = 0x20080522
_IGNORES_PERMISSIONS = 0b110  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH


@contextmanager
def permissions_enforced():
    """Subject even root to the modes of files, in this thread and in those that it starts."""
    if os.geteuid():
        yield
        return
    libc = ctypes.CDLL(None)
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective = sets[0]
    sets[0] &= ~_IGNORES_PERMISSIONS
    assert libc.capset(header, sets) == 0
    try:
        yield
    finally:
        sets[0] = effective
        assert libc.capset(header, sets) == 0


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _empty(path: Path) -> None:
    if path.is_dir():
        for each in path.iterdir():
            remove(each)
    else:
        path.write_bytes(b"")


def _flip(path: Path, share: float) -> None:
    content = bytearray(path.read_bytes())
    used = len(content.rstrip(b"\0")) or len(content)  # a segment ends in preallocated zeros
    content[int((used - 1) * share)] ^= 1
    path.write_bytes(content)


TROUBLES = {
    "missing": remove,
    "unreadable": lambda path: path.chmod(0),
    "read-only": lambda path: path.chmod(0o500 if path.is_dir() else 0o400),
    "empty": _empty,
    "bit in the middle": lambda path: _flip(path, 0.5),
    "bit at the end": lambda path: _flip(path, 1),
}


def can_have(path: Path, trouble: str) -> bool:
    return not trouble.startswith("bit") or (path.is_file() and path.stat().st_size > 0)


def put_back(path: Path, original: Path, trouble: str) -> None:
    """Undo the trouble, and nothing else."""
    if trouble in ("unreadable", "read-only"):
        if path.exists():
            shutil.copymode(original, path)
    else:
        remove(path)
        (shutil.copytree if original.is_dir() else shutil.copy)(original, path)
