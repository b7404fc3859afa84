"""The file `cluster`: the ports of a local cluster, and which nodes it has.

It outlives an upgrade, so its format must not change.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import POLL_S, ClusterError, Node
from quorumlog_cli.cluster.numbering import FIRST_PORT, PORTS_PER_NODE, usual_coordinator_port
from quorumlog_cli.cluster.settings import Settings
from quorumlog_cli.console.login import Credentials

LOCK_S: Final = 120


@dataclass(slots=True)
class Cluster:
    directory: Path
    program: str
    port: int
    """The first client port."""
    coordinator_port: int
    """The first port for distributed transactions."""
    token: str = ""
    size: int = 0
    """The number of nodes that the cluster began with; 0 if there is no cluster yet."""
    numbers: list[int] = field(default_factory=list)
    """The current nodes."""
    joined: list[int] = field(default_factory=list)
    """The current nodes that were added later, or replace another."""
    gone: list[int] = field(default_factory=list)
    """Removed nodes, whose logs remain."""
    login: Credentials = field(default_factory=Credentials)
    """For the requests of the current command. It is never saved."""

    @property
    def name(self) -> str:
        """The prefix of error messages."""
        return name_of(self.program)

    @property
    def restoring(self) -> Path:
        """Where nodes are built from a backup. Its content is deleted, so the name must be ours alone."""
        return self.directory / "cluster.restoring"

    @property
    def nodes(self) -> list[Node]:
        return [self.node(number) for number in self.numbers]

    def node(self, number: int) -> Node:
        above = PORTS_PER_NODE * (number - 1)
        return Node(number, self.directory / f"n{number}", self.port + above, self.coordinator_port + above)

    def joins(self, number: int) -> None:
        """Record that a node was added."""
        self.numbers = sorted({*self.numbers, number})
        self.joined = sorted({*self.joined, number})
        self.gone = [one for one in self.gone if one != number]
        self.save()

    def leaves(self, number: int) -> None:
        """Record that a node was removed."""
        self.numbers = [one for one in self.numbers if one != number]
        self.joined = [one for one in self.joined if one != number]
        self.gone = sorted({*self.gone, number})
        self.save()

    def save(self) -> None:
        new = self.directory / "cluster.new"
        new.write_text(self.text())
        new.replace(self.directory / "cluster")

    def text(self) -> str:
        return (
            f"size={self.size}\nport={self.port}\ncoordinator_port={self.coordinator_port}\n"
            f"token={self.token}\nnodes={_words(self.numbers)}\njoined={_words(self.joined)}\n"
            f"gone={_words(self.gone)}\n"
        )


def name_of(program: str) -> str:
    return program.removeprefix("./")


def load(settings: Settings) -> Cluster:
    """Return the cluster in this directory, or one of size 0 if there is none. Raises ClusterError."""
    path = settings.directory / "cluster"
    try:
        text = path.read_text(errors="replace")
    except FileNotFoundError:
        port = settings.port or FIRST_PORT
        coordinator_port = settings.coordinator_port or usual_coordinator_port(port)
        return Cluster(settings.directory, settings.program, port, coordinator_port)
    return parse(text, settings)


def parse(text: str, settings: Settings) -> Cluster:
    """Raises ClusterError."""
    found = dict(line.partition("=")[::2] for line in text.splitlines())
    path = settings.directory / "cluster"
    size, port, token = (found.get(name, "") for name in ("size", "port", "token"))
    if not (re.fullmatch("[1-9]", size) and re.fullmatch("[0-9]{1,5}", port) and token):
        raise ClusterError(f"{path} is damaged: size, port or token is missing")
    if settings.port not in (None, int(port)):
        raise ClusterError(
            f"the cluster in {settings.directory} uses first port {port}, not {settings.port}; wipe it, or "
            "choose another directory"
        )
    lists = [found.get(name, "") for name in ("nodes", "joined", "gone")]
    made = found.get("coordinator_port") or usual_coordinator_port(int(port))
    if not re.fullmatch("[1-9 ]*", "".join(lists)) or not re.fullmatch("[0-9]{1,5}", str(made)):
        raise ClusterError(f"{path} is damaged: the number of a node or a port is invalid")
    numbers, joined, gone = (list(map(int, one.split())) for one in lists)
    return Cluster(
        settings.directory,
        settings.program,
        int(port),
        settings.coordinator_port or int(made),
        token,
        int(size),
        numbers or list(range(1, int(size) + 1)),
        joined,
        gone,
    )


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Let only one command at a time change the cluster. Raises ClusterError."""
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ClusterError(
            f"cannot create {directory}: {error.strerror}; choose another directory with "
            "QUORUMLOG_CLUSTER_DIR"
        ) from None
    handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        deadline = time.monotonic() + LOCK_S
        while not _try_lock(handle):
            if time.monotonic() >= deadline:
                raise ClusterError(f"another command has held the lock on {directory} for {LOCK_S} seconds")
            time.sleep(POLL_S)
        yield
    finally:
        os.close(handle)


def _try_lock(handle: int) -> bool:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def check_unused(node: Node) -> None:
    """Raises ClusterError if a process without a pid file uses the data of this node.

    Such a process is left if a command is killed, or the disk is full, after the node has started and before
    its pid file is written."""
    try:
        with (node.data_dir / "LOCK").open("rb") as lock:
            if _try_lock(lock.fileno()):
                return
            holder = re.sub(r"[^0-9]", "", lock.read(100).decode("ascii", "replace"))
    except FileNotFoundError:
        return
    raise ClusterError(
        f"the data of {node.name} is in use by pid {holder}, which was not started here: end it first"
    )


def _words(numbers: Iterable[int]) -> str:
    return " ".join(map(str, numbers))
