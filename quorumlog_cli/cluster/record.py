"""A local cluster's location, its nodes and their names.

The environment selects the directory. The file `cluster` in it lists the ports and the nodes. That file
survives upgrades, so its format must not change.
"""

import contextlib
import fcntl
import os
import re
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from quorumlog_cli.cluster.node import POLL_S, ClusterError, Node
from quorumlog_cli.cluster.numbering import (
    COORDINATOR_PORT_VARIABLE,
    FIRST_PORT,
    PORT_VARIABLE,
    PORTS_PER_NODE,
    default_coordinator_port,
    read_port,
)
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.login import Credentials
from quorumlog_server.environment import plain_setting, read_variable, unexpanded_directory
from quorumlog_server.source_tree import SOURCE_TREE

PROGRAM: Final = "./cluster.sh" if SOURCE_TREE else "quorumlog cluster"
"""The command name to show in reports, which may be read on another machine."""
LOCK_S: Final = 120


class Settings(NamedTuple):
    """The user's settings for the local cluster, mostly from the environment."""

    directory: Path
    port: int | None = None
    """The first client port, if the user chose one."""
    coordinator_port: int | None = None
    program: str = "quorumlog cluster"
    """The command as the user typed it, for hints in messages."""
    warnings: tuple[str, ...] = ()


def read_settings(environ: Mapping[str, str], program: str) -> Settings:
    """Read the settings from the environment. Raises UsageError."""
    directory = plain_setting(environ, "QUORUMLOG_CLUSTER_DIR")
    return Settings(
        Path(os.path.abspath(directory)) if directory else default_directory(environ),
        read_port(environ, PORT_VARIABLE),
        read_port(environ, COORDINATOR_PORT_VARIABLE),
        program,
        tuple(unexpanded_directory("QUORUMLOG_CLUSTER_DIR", directory or "")),
    )


def default_directory(environ: Mapping[str, str], source_tree: Path | None = SOURCE_TREE) -> Path:
    """Return `.cluster` in a source tree, as cluster.sh does, or else a per-user state directory.
    Raises UsageError if the user has no home."""
    if source_tree is not None:
        return source_tree / ".cluster"
    state = read_variable(environ, "XDG_STATE_HOME")
    if state is None or not os.path.isabs(state):  # the XDG specification ignores relative paths
        state = os.path.expanduser("~/.local/state")
    if not os.path.isabs(state):
        raise UsageError("there is no home directory: choose a directory with QUORUMLOG_CLUSTER_DIR")
    return Path(state, "quorumlog", "cluster")


@dataclass(slots=True)
class Cluster:
    """A local cluster's configuration, as stored in the file `cluster`."""

    directory: Path
    program: str
    port: int
    """The first client port."""
    coordinator_port: int
    """The first port for distributed transactions."""
    token: str = ""
    size: int = 0
    """The initial number of nodes; 0 if there is no cluster yet."""
    numbers: list[int] = field(default_factory=list)
    """The current nodes."""
    joined: list[int] = field(default_factory=list)
    """The current nodes that were added later, or that replaced a member."""
    removed: list[int] = field(default_factory=list)
    """Removed nodes, whose logs remain."""
    login: Credentials = field(default_factory=Credentials)
    """The credentials for the current command's requests. They are never saved."""

    @property
    def name(self) -> str:
        """The prefix of error messages."""
        return program_name(self.program)

    @property
    def staging_directory(self) -> Path:
        """The staging directory for restores. It gets deleted, so its name must not clash with a user's."""
        return self.directory / "cluster.restoring"

    @property
    def nodes(self) -> list[Node]:
        return [self.node(number) for number in self.numbers]

    def node(self, number: int) -> Node:
        offset = PORTS_PER_NODE * (number - 1)
        return Node(number, self.directory / f"n{number}", self.port + offset, self.coordinator_port + offset)

    def record_join(self, number: int) -> None:
        self.numbers = sorted({*self.numbers, number})
        self.joined = sorted({*self.joined, number})
        self.removed = [other for other in self.removed if other != number]
        self.save()

    def record_removal(self, number: int) -> None:
        self.numbers = [other for other in self.numbers if other != number]
        self.joined = [other for other in self.joined if other != number]
        self.removed = sorted({*self.removed, number})
        self.save()

    def save(self) -> None:
        new = self.directory / "cluster.new"
        new.write_text(self.text())
        new.replace(self.directory / "cluster")

    def text(self) -> str:
        return (
            f"size={self.size}\nport={self.port}\ncoordinator_port={self.coordinator_port}\n"
            f"token={self.token}\nnodes={_join_numbers(self.numbers)}\njoined={_join_numbers(self.joined)}\n"
            f"gone={_join_numbers(self.removed)}\n"
        )


def program_name(program: str) -> str:
    """Return the name with which the errors of `program` begin."""
    return "quorumlog cluster" if program.endswith(" cluster") else "cluster.sh"


def load(settings: Settings) -> Cluster:
    """Return the cluster in this directory, or a cluster of size 0 if there is none. Raises ClusterError."""
    path = settings.directory / "cluster"
    try:
        text = path.read_text(errors="replace")
    except FileNotFoundError:
        port = settings.port or FIRST_PORT
        coordinator_port = settings.coordinator_port or default_coordinator_port(port)
        return Cluster(settings.directory, settings.program, port, coordinator_port)
    return parse(text, settings)


def parse(text: str, settings: Settings) -> Cluster:
    """Parse the file `cluster`. Raises ClusterError."""
    fields = dict(line.partition("=")[::2] for line in text.splitlines())
    path = settings.directory / "cluster"
    size, port, token = (fields.get(name, "") for name in ("size", "port", "token"))
    if not (re.fullmatch("[1-9]", size) and re.fullmatch("[0-9]{1,5}", port) and token):
        raise ClusterError(f"{path} is damaged: size, port or token is missing")
    if settings.port not in (None, int(port)):
        raise ClusterError(
            f"the cluster in {settings.directory} uses first port {port}, not {settings.port}; wipe it, or "
            "choose another directory"
        )
    lists = [fields.get(name, "") for name in ("nodes", "joined", "gone")]
    saved_port = fields.get("coordinator_port") or default_coordinator_port(int(port))
    if not re.fullmatch("[1-9 ]*", "".join(lists)) or not re.fullmatch("[0-9]{1,5}", str(saved_port)):
        raise ClusterError(f"{path} is damaged: a node number or port is invalid")
    numbers, joined, removed = (list(map(int, words.split())) for words in lists)
    return Cluster(
        settings.directory,
        settings.program,
        int(port),
        settings.coordinator_port or int(saved_port),
        token,
        int(size),
        numbers or list(range(1, int(size) + 1)),
        joined,
        removed,
    )


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock the cluster against changes by other commands. Raises ClusterError."""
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
    """Check that no process without a pid file uses the node's data. Raises ClusterError.

    Such a process is left behind if a command is killed, or the disk fills up, between starting the node and
    writing its pid file.
    """
    try:
        with (node.data_dir / "LOCK").open("rb") as lock:
            if _try_lock(lock.fileno()):
                return
            holder = re.sub(r"[^0-9]", "", lock.read(100).decode("ascii", "replace"))
    except FileNotFoundError:
        return
    raise ClusterError(
        f"the data of {node.name} is in use by pid {holder}, which was not started here: stop it first"
    )


def _join_numbers(numbers: Iterable[int]) -> str:
    return " ".join(map(str, numbers))


def resolve_node(text: str, cluster: Cluster) -> Node:
    """Resolve "2", "n2" or "leader" to a node. Raises UsageError, or ClusterError if there is no leader."""
    word = text.strip().lower()
    if word == "leader":
        from quorumlog_cli.cluster.probe import leader  # imported late: it loads the client

        return leader(cluster.nodes)
    for node in cluster.nodes:
        if word in (node.name, str(node.number)):
            return node
    raise UsageError(no_such_node(text, cluster))


def no_such_node(text: str, cluster: Cluster) -> str:
    """Return the error message for a name that matches no node."""
    nodes = "nodes" if len(cluster.numbers) > 1 else "only node"
    return f"no node {text!r}: this cluster has {nodes} {numbers(cluster)}"


def numbers(cluster: Cluster) -> str:
    """Return "1 to 3" or "2, 3, 4"."""
    if len(cluster.numbers) > 1 and cluster.numbers == list(range(1, len(cluster.numbers) + 1)):
        return f"1 to {len(cluster.numbers)}"
    return ", ".join(map(str, cluster.numbers))


def find_local_cluster(endpoints: Collection[str], environ: Mapping[str, str] = os.environ) -> Cluster | None:
    """Return the local cluster if it has a running node, and one of `endpoints` is or was a member's.

    A stopped cluster does not count: it leaves its record behind, and its ports may belong to another store
    by now.
    """
    try:
        cluster = load(read_settings(environ, PROGRAM))
    except ClusterError, UsageError, OSError:  # `quorumlog cluster status` reports the error
        return None
    members = {cluster.node(number).endpoint for number in (*cluster.numbers, *cluster.removed)}
    if members.isdisjoint(_normalize(endpoints)) or all(node.state == "stopped" for node in cluster.nodes):
        return None
    return cluster


def other_local_nodes(endpoints: Collection[str], environ: Mapping[str, str] = os.environ) -> list[str]:
    """If one of `endpoints` is in the local cluster, return the endpoints of its other running nodes."""
    cluster = find_local_cluster(endpoints, environ)
    running = [node.endpoint for node in cluster.nodes if node.state == "running"] if cluster else []
    return [endpoint for endpoint in running if endpoint not in _normalize(endpoints)]


def _normalize(endpoints: Collection[str]) -> set[str]:
    return {endpoint.replace("localhost:", "127.0.0.1:") for endpoint in endpoints}
