"""Simulated clients. Each has one call in flight, picks its own node, and trusts the responses."""

from raft.core.types import NodeId
from raft.testing.checkers.linearizability import Operation
from raft.testing.nodes.state_machine import Write, WriteKind, WriteResult, encode_write
from raft.testing.world.clock import TICK
from raft.testing.world.interface import World

LIVENESS_TIMEOUT_TICKS = 10_000

PROBE_ELECTIONS = 4
"""Election timeouts after which a probe gives up on a call and retries."""


class Client:
    """Reads and writes at random until the run ends. Every response is checked."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._number = number
        self._random = world.split_random()
        self._calls = 0
        self._stopped = False
        self._open: Operation | None = None
        self._last_values: dict[int, int] = {}
        """The last value seen for each key, which a compare-and-put expects."""
        self._is_sticky = self._random.random() < 0.5
        """Whether the client sticks to one node while that node responds, or picks a node for each call."""
        self._node_id = self._random.choice(sorted(world.nodes))

    def think(self) -> None:
        """Schedule the next call after a random think time."""
        profile = self._world.profile
        pause = int(self._random.random() * profile.think_ticks_max * TICK)
        self._world.clock.call_later(pause, self._call)

    def _call(self) -> None:
        world = self._world
        if self._open is not None or self._stopped:
            return
        if not self._is_sticky:
            self._switch_node()
        node = world.nodes.get(self._node_id)
        if node is None or not node.up or self._node_id in world.still_broken:
            self._switch_node()
            self.think()
            return
        self._calls += 1
        # Unique across all clients of a run. It is also the value that a put writes.
        number = self._calls * 100 + self._number
        operation, command, description = self._draw_call(number)
        self._open = operation
        world.note(node.node_id, "is called by client {}: {} (call {})", self._number, description, number)
        timeout = int(self._timeout_ticks() * TICK)
        world.clock.call_later(timeout, self._give_up, operation, node.generation)
        node.calls.begin(operation, self, command)

    def _timeout_ticks(self) -> float:
        # In the liveness phase a client waits almost indefinitely. Otherwise a cluster with small windows
        # could fail that phase only because its queue is longer than its clients' timeout.
        if self._world.faults_stopped:
            return LIVENESS_TIMEOUT_TICKS
        return self._world.profile.timeout_ticks * (0.5 + self._random.random())

    def _draw_call(self, number: int) -> tuple[Operation, bytes, str]:
        """Return the next call's operation, encoded command and trace description."""
        world, random, profile = self._world, self._random, self._world.profile
        key = random.randrange(profile.keys)
        if random.random() < profile.read_share:
            return world.answers.invoke(number, key, None, world.clock.now), b"", f"read key {key}"
        description = f"put {number} at key {key}"
        if random.random() < profile.compare_share:
            write = Write(number, WriteKind.COMPARE_AND_PUT, key, self._last_values.get(key, 0))
            description += f" if it is {write.expected}"
        else:
            write = Write(number, WriteKind.PUT, key, 0)
        command = encode_write(write, bytes(random.randrange(profile.padding_bytes_max + 1)))
        return world.answers.invoke(number, key, write, world.clock.now), command, description

    def _switch_node(self) -> None:
        self._node_id = self._random.choice(sorted(self._world.nodes))

    # Responses

    def write_returned(self, operation: Operation, result: object) -> None:
        if operation is not self._open:
            return  # the call has already timed out
        world = self._world
        world.answers.write_returned(operation, result)
        world.counts["writes_acknowledged"] += 1
        if isinstance(result, WriteResult) and not result.applied:
            world.counts["compares_failed"] += 1
            self._last_values[operation.key] = result.before
        else:
            self._last_values[operation.key] = operation.number
        world.note(self._node_id, "answers call {}: {}", operation.number, result)
        self._finish_call()

    def read_returned(self, operation: Operation, value: int) -> None:
        if operation is not self._open:
            return
        world = self._world
        world.note(self._node_id, "answers call {}: key {} is {}", operation.number, operation.key, value)
        world.answers.read_returned(operation, value)
        world.counts["reads_served"] += 1
        self._last_values[operation.key] = value
        self._finish_call()

    def refused(self, operation: Operation) -> None:
        """Handle a refusal, which guarantees that the call had no effect."""
        if operation is self._open:
            self._record_loss(operation, certain=True)

    def connection_lost(self, operation: Operation) -> None:
        if operation is self._open:
            self._record_loss(operation, certain=False)

    def _give_up(self, operation: Operation, generation: int) -> None:
        if operation is not self._open:
            return
        node = self._world.nodes.get(self._node_id)
        # A node that is not running cannot report the call's outcome.
        is_responsive = node is not None and node.generation == generation and not node.paused
        self._record_loss(
            operation, certain=is_responsive and node is not None and node.calls.give_up(operation)
        )

    def _record_loss(self, operation: Operation, *, certain: bool) -> None:
        world = self._world
        if operation.write is None:
            world.answers.read_failed(operation)
            world.counts["reads_failed"] += 1
        elif certain:
            world.answers.write_failed(operation)
            world.counts["writes_failed"] += 1
        else:
            world.answers.write_unknown(operation)
            world.counts["writes_unknown"] += 1
        world.note(self._node_id, "does not answer call {}: {}", operation.number, operation.outcome.value)
        self._switch_node()
        self._finish_call()

    def _finish_call(self) -> None:
        self._open = None
        self.think()

    def stop(self) -> None:
        self._stopped = True


class Probe(Client):
    """Sends a write and a read to one member, retrying until both succeed."""

    def __init__(self, world: World, number: int, node_id: NodeId) -> None:
        super().__init__(world, number)
        self._node_id = node_id
        self._answered: set[bool] = set()
        """The kinds of calls that were answered: False for a write, True for a read."""

    def missing(self) -> str | None:
        """Describe the calls that have not been answered yet, if there are any."""
        if self._stopped or self._node_id not in self._world.cluster.configurations.newest.members:
            return None
        kinds = [
            name for is_read, name in enumerate(("write", "read")) if bool(is_read) not in self._answered
        ]
        return f"node {self._node_id} has answered no {' and no '.join(kinds)}" if kinds else None

    def think(self) -> None:
        if len(self._answered) < 2:
            self._world.clock.call_later(self._random.randrange(1, TICK), self._call)

    def _timeout_ticks(self) -> float:
        return PROBE_ELECTIONS * self._world.profile.core.election_timeout_ticks

    def _switch_node(self) -> None:
        """Do nothing: a probe never changes its member."""

    def _draw_call(self, number: int) -> tuple[Operation, bytes, str]:
        world, key = self._world, self._random.randrange(self._world.profile.keys)
        if False in self._answered:
            return world.answers.invoke(number, key, None, world.clock.now), b"", f"read key {key}"
        write = Write(number, WriteKind.PUT, key, 0)
        operation = world.answers.invoke(number, key, write, world.clock.now)
        return operation, encode_write(write, b""), f"put {number} at key {key}"

    def write_returned(self, operation: Operation, result: object) -> None:
        if operation is self._open:
            self._answered.add(False)
        super().write_returned(operation, result)

    def read_returned(self, operation: Operation, value: int) -> None:
        if operation is self._open:
            self._answered.add(True)
        super().read_returned(operation, value)
