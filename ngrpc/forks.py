"""Keeps sockets and locks out of forked children, such as the workers of a ProcessPoolExecutor.

O_CLOEXEC does not cover a child that forks without exec. If it outlived its parent, it would keep the
parent's ports bound and its connections open: the parent could not restart, and peers would not see it die.
"""

from __future__ import annotations

import os
from contextlib import suppress

_files: dict[int, tuple[int, int]] = {}
"""The device and inode of each registered descriptor. They tell if its number has been reused."""


def close_on_fork(descriptor: int) -> None:
    """Close this descriptor in every child that the process forks."""
    with suppress(OSError):  # a connection may be closed already
        _files[descriptor] = _identity(descriptor)


def forget(descriptor: int) -> None:
    """Undo `close_on_fork`. Regular files need this before they are closed, since their inodes are reused."""
    _files.pop(descriptor, None)


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _close_all() -> None:
    while _files:
        descriptor, identity = _files.popitem()
        with suppress(OSError), open(os.devnull, "rb") as placeholder:
            if _identity(descriptor) == identity:
                # The number stays in use, since the child's copy of its owner may yet close it.
                os.dup2(placeholder.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_close_all)
