"""Keeps sockets and files out of forked children, such as the workers of a ProcessPoolExecutor.

O_CLOEXEC does not cover a child that forks without exec. If it outlived its parent, it would keep the
parent's ports bound and its connections open: the parent could not restart, and peers would not see it die.
"""

import os
from contextlib import suppress
from typing import Protocol
from weakref import WeakKeyDictionary


class Socket(Protocol):
    """A socket, or a transport's `socket` wrapper."""

    def fileno(self) -> int:
        """Return the file descriptor, or -1 once the socket is closed."""


_sockets: WeakKeyDictionary[object, Socket] = WeakKeyDictionary()
"""The registered sockets, by owner. We keep the socket objects because `fstat` cannot detect that a
descriptor was closed and reused: on macOS, all TCP sockets have the same device and inode."""
_files: dict[int, tuple[int, int]] = {}
"""The device and inode of each registered descriptor. They reveal whether its number was reused."""


def close_socket_on_fork(socket: Socket, *, owner: object) -> None:
    """Close this socket in every child that the process forks, while it is open and `owner` exists. Each
    owner has one socket."""
    _sockets[owner] = socket


def close_on_fork(descriptor: int) -> None:
    """Close this file or pipe in every child that the process forks."""
    _files[descriptor] = _identity(descriptor)


def forget(descriptor: int) -> None:
    """Undo `close_on_fork`. Call it before the file is closed, since inodes are reused."""
    _files.pop(descriptor, None)


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino


def _after_fork() -> None:
    for socket in _sockets.values():
        if socket.fileno() >= 0:
            _close(socket.fileno())
    for descriptor, identity in _files.items():
        with suppress(OSError):
            if _identity(descriptor) == identity:
                _close(descriptor)
    _sockets.clear()
    _files.clear()


def _close(descriptor: int) -> None:
    """Redirect a descriptor to /dev/null. Its number must stay in use, since its owner may still close it."""
    with suppress(OSError), open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), descriptor, inheritable=False)


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_after_fork)
