"""`LocalCluster`: real nodes on this machine, with faults that a test controls.

    application --> client link (a proxy) --> node <-- peer links --> other nodes
    node or application --> participant link (a proxy) --> service

The proxies run on an event loop in a background thread, so they work even if the test's thread blocks. That
thread also starts the nodes, because Linux kills them when their starting thread exits. No node outlives this
process, even after SIGKILL. Only files remain, which the next cluster or pytest run removes.
"""

import asyncio
import os
import signal
import threading
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from traceback import FrameSummary, extract_stack
from typing import Any, Final, Self

from kvstore.client import Client, SyncClient
from kvstore.client.arguments import to_bytes
from quorumlog.loops import start_loop
from quorumlog_cli.cluster import disk, faults
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.cluster.node import ClusterError, Node, State
from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.cluster.temporary import Nodes
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.testing import control, verdict
from quorumlog_cli.testing.client_links import ClientLink
from quorumlog_cli.testing.control import TIMEOUT_S
from quorumlog_cli.testing.exchanges import Interceptor, Loss, WithoutFaults
from quorumlog_cli.testing.participant_links import ParticipantLinks
from quorumlog_cli.testing.peer_links import PeerLinks
from quorumlog_cli.testing.recorder import Recorder
from quorumlog_cli.testing.requests import OPERATIONS
from quorumlog_cli.testing.warnings import FaultNotInjected, StaleRead

LEADER_TIMEOUT_S: Final = 30.0
LOG_LINES_SHOWN: Final = 40

_PROXY_PORT_OFFSET: Final = 5
"""Each node has ten ports, and listens on the first three."""
_SHORT_LOG: Final = (f"--log-bytes-max={4 << 20}", f"--log-segment-bytes={1 << 20}")
"""Flags for a small log, so that `force_snapshot` has little to write."""


@dataclass(frozen=True, repr=False)
class LocalNode:
    """A node of a `LocalCluster`. Its addresses go through the client link."""

    direct: Node
    """The same node, with addresses that bypass the client link."""

    def __repr__(self) -> str:
        return self.name

    @property
    def name(self) -> str:
        return self.direct.name

    @property
    def endpoint(self) -> str:
        """The address of the store, as host:port."""
        return f"127.0.0.1:{self.direct.client_port + _PROXY_PORT_OFFSET}"

    @property
    def client_url(self) -> str:
        return f"http://{self.endpoint}"

    @property
    def coordinator_url(self) -> str:
        return f"http://127.0.0.1:{self.direct.coordinator_port + _PROXY_PORT_OFFSET}"

    @property
    def state(self) -> State:
        return self.direct.state

    @property
    def log(self) -> Path:
        return self.direct.log


class LocalCluster:
    """A cluster that runs for the duration of a `with` or `async with` block.

    Args:
        size: The number of nodes: by default three, or one for each of `zones`.
        zones: The `zone` label of each node, such as ["main", "main", "dr"].
        ack_policy: The options of `quorumlog ack set`, such as "--require zone:2".
        flags: Extra arguments for `quorumlog serve`.
        directory: An empty directory for data and logs, which is kept. By default a temporary one.

    The methods block until they take effect, and may be called from any thread. They raise ValueError for an
    invalid argument, and ClusterError if the operation fails. `options` are always passed on to
    `kvstore.client.Client`; examples are `user` and `password`.
    """

    def __init__(
        self,
        size: int | None = None,
        *,
        zones: Sequence[str] | None = None,
        ack_policy: str | None = None,
        flags: Sequence[str] = (),
        directory: str | os.PathLike[str] | None = None,
    ) -> None:
        if isinstance(zones, str) or isinstance(flags, str):
            raise ValueError("zones and flags must be lists of strings")
        if not isinstance(ack_policy, str | None):
            raise ValueError('ack_policy must be the options of `quorumlog ack set`, such as "--replicas 2"')
        self._size = size if size is not None else len(zones) if zones else 3
        if self._size not in range(1, SIZE_MAX + 1):
            raise ValueError(f"a cluster has 1 to {SIZE_MAX} nodes, not {self._size!r}")
        if zones and len(zones) != self._size:
            raise ValueError(
                f"zones must have one entry for each of the {self._size} nodes, not {len(zones)}"
            )
        self._zones = zones
        self._ack_policy = ack_policy
        self._flags = flags
        self._directory = None if directory is None else Path(directory).absolute()
        self.nodes: tuple[LocalNode, ...] = ()
        self._client_links: dict[LocalNode, list[ClientLink]] = {}
        self._peer_links = PeerLinks()
        self._interceptor = Interceptor()
        self._losses: list[tuple[Loss, FrameSummary]] = []
        """The `lose_response` rules that have not been verified yet, each with its caller's stack frame."""
        self._recorder = Recorder()
        self._clients: list[SyncClient] = []
        self._events: list[str] = []
        self._thread: threading.Thread | None = None
        self._is_running = False

    # Lifecycle

    def __enter__(self) -> Self:
        started = self._start_thread()
        try:
            started.result()
        except BaseException:
            self._close()
            raise
        return self

    async def __aenter__(self) -> Self:
        started = self._start_thread()
        try:
            await asyncio.wrap_future(started)
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is not None:
                error.add_note(self.report())
            else:
                self._warn_of_missed_faults()
        finally:
            self._close()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.__exit__(kind, error, traceback)

    def _start_thread(self) -> Future[None]:
        if self._thread is not None:
            raise ClusterError("a LocalCluster can be started only once")
        self._closing = asyncio.Event()
        self._resources = AsyncExitStack()
        self._participant_links = ParticipantLinks(self._resources, lambda: self._interceptor)
        self._loop, self._thread = start_loop(
            "quorumlog cluster", self._serve, new_loop=asyncio.SelectorEventLoop, halts_on_fork=True
        )
        self._is_running = True
        self._started = asyncio.run_coroutine_threadsafe(self._start(), self._loop)
        return self._started

    async def _serve(self) -> None:
        async with self._resources:
            await self._closing.wait()

    async def _start(self) -> None:
        directory = self._directory or self._resources.enter_context(scratch_directory())
        if (directory / "n1").exists():
            raise ValueError(f"{directory} contains another cluster's files")
        disk.check_space(directory, self._size, self._flags)
        self._processes = self._resources.enter_context(Nodes(directory, self._size))
        members = self._processes.members
        self.nodes = tuple(map(LocalNode, members))
        for node in self.nodes:
            on_loss = partial(self._note, f"a response from {node} was lost")
            ports = node.direct.client_port, node.direct.coordinator_port
            self._client_links[node] = [
                ClientLink(port + _PROXY_PORT_OFFSET, port, on_loss, lambda: self._interceptor)
                for port in ports
            ]
            for link in self._client_links[node]:
                self._resources.push_async_exit(link)
        await self._launch(self.nodes)
        await self._processes.wait_serving(range(self._size), TIMEOUT_S)
        await control.wait_until_published(members, has_labels=bool(self._zones))
        if self._ack_policy:
            await asyncio.to_thread(control.set_ack_policy, members[0], self._ack_policy)

    async def _launch(self, nodes: Sequence[LocalNode]) -> None:
        indices = [self.nodes.index(node) for node in nodes]
        for index, node in zip(indices, nodes, strict=True):
            labels = [f"--labels=zone={self._zones[index]}"] if self._zones else []
            # Clients that discover the members must get the addresses of the client links too.
            advertised = f"--advertise-client-urls={node.client_url}"
            self._processes.start(index, [advertised, disk.RESERVE_FLAG, *_SHORT_LOG, *labels, *self._flags])
        await self._processes.wait_serving(indices, TIMEOUT_S, linearizable=False)
        for node in nodes:
            await asyncio.to_thread(self._peer_links.node_started, node.direct)
            for link in self._client_links[node]:
                await link.set_node_up(True)

    def _close(self) -> None:
        assert self._thread is not None
        self._is_running = False
        self._started.cancel()
        try:
            for client in self._clients:
                client.close()
        finally:
            self._loop.call_soon_threadsafe(self._closing.set)
            self._thread.join()

    def _reset(self) -> None:
        """Prepare for another run of a test: no clients, faults, keys, leases or recorded calls."""
        while self._clients:
            self._clients.pop().close()
        self._interceptor = Interceptor()
        self._change_client_links(self.nodes, lambda link: link.set_mode("refuse"))
        self._end_faults()
        self._recorder = Recorder(self._run(control.empty_store(self._members())))
        self._losses.clear()
        self._events.clear()

    # Addresses and clients

    def endpoints(self, *nodes: LocalNode) -> list[str]:
        """Return the store addresses of these nodes (default: all)."""
        return [node.endpoint for node in self._validate_nodes(*nodes)]

    def coordinator_urls(self, *nodes: LocalNode) -> list[str]:
        """Return the transaction and workflow URLs of these nodes (default: all)."""
        return [node.coordinator_url for node in self._validate_nodes(*nodes)]

    def participant_url(self, url: str) -> str:
        """Put the HTTP service at `url` behind a proxy, and return the URL to use in transactions instead.

        The fault search then injects faults into calls to that service. Otherwise the proxy only
        forwards. The path is kept, and the service need not be running yet.
        """
        self._validate_nodes()
        return self._run(self._participant_links.url_for(url))

    def client(self, *nodes: LocalNode, **options: Any) -> SyncClient:
        """Return a recorded client that tries these nodes (default: all) in order. The cluster closes it."""
        client = SyncClient(self.endpoints(*nodes), **options)
        self._recorder.attach(client)
        self._clients.append(client)
        return client

    def async_client(self, *nodes: LocalNode, **options: Any) -> Client:
        """Like `client`, for asyncio: `async with cluster.async_client() as client`."""
        client = Client(self.endpoints(*nodes), **options)
        self._recorder.attach(client)
        return client

    # Leadership

    def leader(self, *, timeout_s: float = LEADER_TIMEOUT_S) -> LocalNode:
        """Return the leader that a majority follows. Wait for an election if necessary."""
        return LocalNode(self._run(control.confirmed_leader(self._members(), timeout_s)))

    def followers(self) -> list[LocalNode]:
        """Return all nodes but the leader, including those that are down or cut off."""
        leader = self.leader()
        return [node for node in self.nodes if node != leader]

    def move_leader(self, node: LocalNode, **options: Any) -> None:
        """Make `node` the leader."""
        self._log_action("move the leader to", node)
        self._run(control.move_leader(self._members(), node.direct, options))

    # Process faults

    def kill(self, node: LocalNode) -> None:
        """Kill a node (SIGKILL)."""
        self._log_action("kill", node)
        self._end_process(node, signal.SIGKILL)

    def stop(self, node: LocalNode) -> None:
        """Stop a node cleanly (SIGTERM)."""
        self._log_action("stop", node)
        self._end_process(node, signal.SIGTERM)

    def pause(self, node: LocalNode) -> None:
        """Freeze a node (SIGSTOP). Its connections stay open."""
        self._log_action("pause", node)
        _signal(node, "paused", signal.SIGSTOP)

    def resume(self, node: LocalNode) -> None:
        """Resume a paused node (SIGCONT)."""
        self._log_action("resume", node)
        _signal(node, "running", signal.SIGCONT)
        self._peer_links.flush()

    def restart(self, node: LocalNode) -> None:
        """Stop a node if it is running, and start it. It may still have to catch up when this returns."""
        self._log_action("restart", node)
        if node.state != "stopped":
            self._end_process(node, signal.SIGTERM)
        self._run(self._launch([node]))

    def _end_process(self, node: LocalNode, number: int) -> None:
        self._peer_links.node_stopped(node.direct)
        _signal(node, "stopped", number, signal.SIGCONT)
        self._change_client_links([node], lambda link: link.set_node_up(False))

    # Faults between nodes

    def partition(self, *groups: Iterable[LocalNode]) -> None:
        """Cut the links between the groups, and restore all others. Unlisted nodes form one more group."""
        if not all(isinstance(group, Iterable) for group in groups):
            raise ValueError("each group must be a list of nodes: partition([a], [b, c])")
        sides = [list(group) for group in groups]
        named = [node for side in sides for node in side]
        self._validate_nodes(*named)
        sides = [side for side in (*sides, [node for node in self.nodes if node not in named]) if side]
        if len(sides) < 2 or len(set(named)) < len(named):
            raise ValueError(f"a partition needs at least two disjoint groups, not {sides}")
        self._note("partition " + " | ".join(" ".join(map(str, side)) for side in sides))
        self._peer_links.inject(faults.partition([self._members(*side) for side in sides]))

    def isolate(self, node: LocalNode) -> None:
        """Cut a node off from all others. Clients still reach it."""
        self._inject(f"isolate {node}", faults.isolate, *self._members(node))

    def cut(self, sender: LocalNode, receiver: LocalNode, *, one_way: bool = False) -> None:
        """Cut the link between two nodes. With `one_way`, drop only the messages from `sender`."""
        self._inject(f"cut {sender} -> {receiver}", faults.cut, *self._members(sender, receiver))
        if not one_way:
            self.cut(receiver, sender, one_way=True)

    def slow(self, node: LocalNode, delay_s: float) -> None:
        """Delay all messages between a node and the others. 0 removes the delay."""
        self._inject(f"slow {node} by {delay_s:g} s", faults.slow, *self._members(node), f"{delay_s:.3f}s")

    def flaky(self, node: LocalNode, loss_percent: float) -> None:
        """Drop a random share of the messages between a node and the others. 0 removes the loss."""
        percent = f"{loss_percent:g}%"
        self._inject(f"drop {percent} of {node}'s messages", faults.flaky, *self._members(node), percent)

    def force_snapshot(self, node: LocalNode, **options: Any) -> None:
        """Isolate a node until `heal`, and make the others compact their logs, so that it needs a snapshot to
        catch up. No keys are changed."""
        if self._size < 3:
            raise ValueError("force_snapshot needs at least three nodes, so that the others are a majority")
        self.isolate(node)
        self._run(control.compact_logs(self._members(), node.direct, options))
        self._note(f"{node} needs a snapshot")

    def _inject(self, text: str, make: Callable[..., faults.Requests], *arguments: Any) -> None:
        try:
            requests = make(self._processes.record, *arguments)
        except UsageError as error:
            raise ValueError(str(error)) from None
        self._note(text)
        self._peer_links.inject(requests)

    # Faults between the application and nodes

    def refuse_clients(self, *nodes: LocalNode) -> None:
        """Close the client connections of these nodes (default: all), and refuse new ones."""
        self._log_action("refuse the clients of", *nodes)
        self._change_client_links(nodes, lambda link: link.set_mode("refuse"))

    def hang_clients(self, *nodes: LocalNode) -> None:
        """Hold all data between clients and these nodes (default: all), and deliver it after `heal`."""
        self._log_action("hang the clients of", *nodes)
        self._change_client_links(nodes, lambda link: link.set_mode("hang"))

    def lose_response(
        self,
        *nodes: LocalNode,
        operation: str | None = None,
        key: str | bytes | None = None,
        containing: str | bytes = b"",
        hang: bool = False,
        repeat: bool = False,
    ) -> threading.Event:
        """Let the next request to these nodes (default: any) run, but drop its response and connection.

        `operation`, such as "put" or "txn", and `key` select a request, whether it is gRPC or JSON.
        `containing` selects by part of its bytes, such as an HTTP path. With `hang`, the connection goes
        silent instead. With `repeat`, this happens to each such request until `heal`.

        Return an event that is set once a response is lost. If none is lost, the test ends with a
        FaultNotInjected warning.
        """
        if operation is not None and operation not in OPERATIONS:
            raise ValueError(f"operation must be one of {', '.join(OPERATIONS)}, not {operation!r}")
        key = None if key is None else to_bytes("key", key)
        loss = Loss(to_bytes("containing", containing), operation, key, hang, repeat)
        self._log_action(f"lose {'every' if repeat else 'the next'} response from", *nodes)
        self._change_client_links(nodes, lambda link: link.lose(loss))
        self._losses.append((loss, extract_stack(limit=2)[0]))
        return loss.happened

    def _change_client_links(
        self, nodes: Sequence[LocalNode], change: Callable[[ClientLink], Awaitable[None]]
    ) -> None:
        links = [link for node in self._validate_nodes(*nodes) for link in self._client_links[node]]

        async def change_all() -> None:
            await asyncio.gather(*map(change, links))

        self._run(change_all())

    # Repairs and checks

    def heal(self) -> None:
        """Remove all network faults. Stopped and paused nodes are left as they are."""
        self._change_client_links(self.nodes, ClientLink.heal)
        self._heal_peer_links()

    def _heal_peer_links(self) -> None:
        self._inject("heal", faults.heal)

    def recover(self) -> None:
        """Heal the network, resume or restart the nodes that need it, and wait until all have caught up."""
        self._end_faults()
        self._run(self._processes.wait_serving(range(self._size), TIMEOUT_S))

    def _end_faults(self) -> None:
        self.heal()
        for node in self.nodes:
            if node.state == "paused":
                self.resume(node)
            elif node.state == "stopped":
                self.restart(node)

    def without_faults(self) -> WithoutFaults:
        """Exempt a test's setup or checks from the fault search: `with cluster.without_faults():`.

        Entering waits for any fault that the search injected to end, so use `async with` in a coroutine. A
        partition heals at that point. Within the block, no client's requests are faulted; only watches and
        transactions that started earlier can encounter a fault. Outside a search, this does nothing.
        """
        self._validate_nodes()
        return WithoutFaults(self._interceptor, self._submit)

    def assert_linearizable(self, **options: Any) -> None:
        """Check the reads and writes of all recorded clients so far. This needs a leader.

        Watches and lease responses are not checked, so this does not detect a missed event, a lease that
        expires early, or a key that outlives its lease: assert those in the test. A stale serializable read
        is allowed, but causes a StaleRead warning.

        Raises NotLinearizable, or Inconclusive if there is no verdict. Both are AssertionErrors.
        """
        __tracebackhide__ = True
        try:
            client = Client(self.leader().direct.endpoint, **{"timeout_s": TIMEOUT_S, **options})
            stale_reads = self._run(verdict.check(self._recorder, client))
        except ClusterError as error:
            raise verdict.Inconclusive(str(error)) from None
        except (verdict.Inconclusive, verdict.NotLinearizable) as error:
            raise error.with_traceback(None) from None
        if stale_reads:
            warnings.warn(StaleRead(stale_reads), stacklevel=2)

    def _warn_of_missed_faults(self) -> None:
        """Warn about each `lose_response` call that had no effect."""
        __tracebackhide__ = True
        losses, self._losses = self._losses, []
        for loss, caller in losses:
            if not loss.happened.is_set():
                text = "lose_response had no effect, because no request matched"
                if loss.pattern:
                    text += ". `containing` cannot match JSON keys or gRPC methods: "
                    text += "use `key` and `operation`"
                FaultNotInjected(text).warn_at(caller.filename, caller.lineno or 0)

    def report(self) -> str:
        """Return the faults in order, and the end of each node's log."""
        lines = ["Faults, in order:", *(self._events or ["none"])]
        if self.nodes and (shortage := disk.shortage(self._processes.record.directory)):
            lines.insert(0, f"Warning: {shortage}.")
        for node in self.nodes:
            if node.log.exists():
                lines += ["", f"{node} at {node.endpoint} is {node.state}. The end of {node.log}:"]
                lines += node.log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        return "\n".join(lines)

    # Helpers

    def _validate_nodes(self, *nodes: LocalNode) -> Sequence[LocalNode]:
        """Return these nodes, or all if none is given."""
        if not self._is_running:
            raise ClusterError("the cluster is not running: use it inside `with LocalCluster() as cluster`")
        for node in nodes:
            if node not in self.nodes:
                raise ValueError(f"{node!r} is not a node of this cluster: pass an item of `cluster.nodes`")
        return nodes or self.nodes

    def _members(self, *nodes: LocalNode) -> list[Node]:
        return [node.direct for node in self._validate_nodes(*nodes)]

    def _log_action(self, action: str, *nodes: LocalNode) -> None:
        """Validate an action's nodes, and log the action for the report."""
        self._note(f"{action} {', '.join(map(str, self._validate_nodes(*nodes)))}")

    def _note(self, text: str) -> None:
        now = datetime.now().isoformat(timespec="milliseconds")  # as in the nodes' logs
        self._events.append(f"{now} {text}")

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._submit(work).result()

    def _submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        if self._thread is None or not self._thread.is_alive():
            work.close()
            raise ClusterError("only the process that started the cluster can control it, not a forked child")
        return asyncio.run_coroutine_threadsafe(work, self._loop)


def _signal(node: LocalNode, expected: State, *numbers: int) -> None:
    if node.state == "stopped":
        raise ClusterError(f"{node} is not running")
    for number in numbers:
        node.direct.signal(number)
    if not node.direct.wait_for(expected, TIMEOUT_S):
        raise ClusterError(f"{node} is {node.state}, not {expected}, after {TIMEOUT_S:g} s")
