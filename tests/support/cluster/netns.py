"""Gives each node a network namespace of its own, with cables that a test can pull.

`enter` makes two namespaces for the test, one for networks and one for mounts, and everything is inside
them. The network of the machine and /run/netns do not change. The kernel removes the namespaces with the
last process inside. This is the network:

    trial (the test and its clients)
      bridge "peers"    10.77.0.254/16 ---- veth ---- "peers"   of node i, 10.77.x.y
      bridge "clients"  10.78.0.254/16 ---- veth ---- "clients" of node i, 10.78.x.y

Each node has two cables, so a test can cut it off from the other members alone. Its clients still reach
it, and must get no stale answer there. A cut disables the far end of the cable. Packets are then lost
silently, without a reset or a refusal, as with a real cable.

This module needs unshare and nsenter (util-linux), ip (iproute2), and root or unprivileged user
namespaces.
"""

import functools
import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Literal, NoReturn, get_args

Link = Literal["peers", "clients"]
LINKS: Final[tuple[Link, ...]] = get_args(Link)

NODES_MAX: Final = 64_000
COMMAND_TIMEOUT_S: Final = 10.0
_TOOLS: Final = ("unshare", "nsenter", "ip", "mount")
_OUTSIDE: Final = "NETNS_OUTSIDE"
"""An environment variable with the network namespace from which `enter` was called."""

_NETWORKS: Final[dict[Link, str]] = {"peers": "10.77", "clients": "10.78"}


class NamespaceError(Exception):
    """The machine does not allow this change to a namespace."""


@functools.cache
def missing() -> str:
    """Return what this machine lacks for network namespaces, or an empty string."""
    lacking = [tool for tool in _TOOLS if shutil.which(tool) is None]
    if lacking:
        return f"not installed: {', '.join(lacking)}"
    tried = subprocess.run([*_unshare(), "ip", "link", "set", "lo", "up"], capture_output=True, text=True)
    return "" if tried.returncode == 0 else f"network namespaces cannot be made: {tried.stderr.strip()}"


def inside(command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` in new namespaces, as `enter` does with a program."""
    return ["env", f"{_OUTSIDE}={_own_network()}", *_unshare(), *command]


def enter() -> None:
    """Run this program again from its beginning in new namespaces, in the same process. If it is already
    there, return.

    Call this first: everything before it is done twice. Raises NamespaceError.
    """
    if is_inside():
        return
    if lacking := missing():
        raise NamespaceError(lacking)
    _become(inside([sys.executable, *sys.orig_argv[1:]]))


def is_inside() -> bool:
    outside = os.environ.get(_OUTSIDE, "")
    return outside not in ("", _own_network())


class Namespaces:
    """The networks of the nodes, which have numbers from 0 in the order of `add`. Use it as a context
    manager.

    A process may have only one at a time, and only after `enter`. Each change runs commands and waits for
    them, which takes a few milliseconds.
    """

    def __init__(self, directory: Path) -> None:
        """`directory`: the mount point for the namespaces' files. It is made here and visible only
        inside."""
        if not is_inside():
            raise NamespaceError("not inside the namespaces that enter() makes")
        self._directory = directory
        self._count = 0
        self._cut: set[tuple[int, Link]] = set()
        self._present: set[int] = set()

    def __enter__(self) -> Namespaces:
        self._directory.mkdir(parents=True)
        _do("mount", "-t", "tmpfs", "namespaces", str(self._directory))
        _do("ip", "link", "set", "lo", "up")
        for link in LINKS:
            _do("ip", "link", "add", link, "type", "bridge")
            _do("ip", "address", "add", f"{_NETWORKS[link]}.0.254/16", "dev", link)
            _do("ip", "link", "set", link, "up")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Remove the networks. The caller must end the processes inside first."""
        for index in sorted(self._present):
            self.remove(index)
        for link in LINKS:
            _do("ip", "link", "delete", link)
        _do("umount", "--lazy", str(self._directory))
        self._directory.rmdir()

    def add(self) -> int:
        """Make a network for one more node, and return its number."""
        index = self._count
        if index >= NODES_MAX:
            raise NamespaceError(f"more than {NODES_MAX} nodes")
        self._count += 1
        path = self._path(index)
        path.touch()
        _do("unshare", f"--net={path}", "true")
        self._present.add(index)
        self._within(index, "ip", "link", "set", "lo", "up")
        for link in LINKS:
            far = _far_end(index, link)
            _do("ip", "link", "add", far, "type", "veth", "peer", "name", link, "netns", str(path))
            _do("ip", "link", "set", far, "master", link, "up")
            self._within(index, "ip", "address", "add", f"{self.address(index, link)}/16", "dev", link)
            self._within(index, "ip", "link", "set", link, "up")
        return index

    def remove(self, index: int) -> None:
        """Remove the network of a node. Its number is not used again."""
        self._present.remove(index)
        self._cut -= {(index, link) for link in LINKS}
        for link in LINKS:
            _do("ip", "link", "delete", _far_end(index, link))
        _do("umount", str(self._path(index)))
        self._path(index).unlink()

    def address(self, index: int, link: Link) -> str:
        """Return the node's IP address on this link."""
        high, low = divmod(index, 250)
        return f"{_NETWORKS[link]}.{high}.{low + 1}"

    def prefix(self, index: int) -> tuple[str, ...]:
        """Return the words to put before a command to run it as the node. The process id stays the same."""
        self._check(index)
        return (shutil.which("nsenter") or "nsenter", f"--net={self._path(index)}")

    def cut(self, index: int, links: Collection[Link] = LINKS) -> None:
        """Pull the node's cables, so that it can neither send nor receive. Its processes continue."""
        self._set(index, links, "down")
        self._cut |= {(index, link) for link in links}

    def heal(self, index: int) -> None:
        """Plug in all its cables again."""
        self._set(index, LINKS, "up")
        self._cut -= {(index, link) for link in LINKS}

    def is_cut(self, index: int, link: Link) -> bool:
        return (index, link) in self._cut

    def _set(self, index: int, links: Collection[Link], state: str) -> None:
        self._check(index)
        for link in links:
            _do("ip", "link", "set", _far_end(index, link), state)

    def _within(self, index: int, *command: str) -> None:
        _do(*self.prefix(index), *command)

    def _check(self, index: int) -> None:
        if index not in self._present:
            raise NamespaceError(f"there is no network of node {index}")

    def _path(self, index: int) -> Path:
        return self._directory / str(index)


def _far_end(index: int, link: Link) -> str:
    return f"{link}{index}"


def _own_network() -> str:
    return os.readlink("/proc/self/ns/net")


def _unshare() -> list[str]:
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    return ["unshare", *as_root, "--net", "--mount", "--propagation", "private"]


def _become(command: Sequence[str]) -> NoReturn:
    os.execvp(command[0], command)  # noqa: S606 (that there is no shell is the point)


def _do(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S)
    if done.returncode != 0:
        raise NamespaceError(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")
