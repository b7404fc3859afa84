"""Checks the states of the simulator's own key-value machines against the committed log."""

from collections.abc import Sequence

from raft.core.types import Entry, NodeId
from raft.runtime.state_machine import SnapshotMachine, SnapshotSource, StateMachine
from raft.testing.checkers.invariants import Violation
from raft.testing.checkers.linearizability import AnswerChecker
from raft.testing.nodes.state_machine import DurableState, KeyValueMachine


class KeyValueApplication:
    """An Application (world/interface.py): a key-value machine on each node. AnswerChecker provides their
    expected contents. `chunk_bytes` is the snapshot chunk size, and `ignored` names invariants that are not
    checked."""

    is_durable = False
    can_snapshot = True

    def __init__(
        self, answers: AnswerChecker, chunk_bytes: int, ignored: frozenset[str] = frozenset()
    ) -> None:
        self._answers = answers
        self._chunk_bytes = chunk_bytes
        self._ignored = ignored
        self._durable_states: dict[NodeId, DurableState] = {}

    def unchecked(self) -> KeyValueApplication:
        """Return an application with the same disks that does not check the states."""
        other = KeyValueApplication(AnswerChecker(), self._chunk_bytes, frozenset({"state_follows_the_log"}))
        other._durable_states = self._durable_states
        return other

    def durable_state(self, node_id: NodeId) -> DurableState:
        return self._durable_states.setdefault(node_id, DurableState())

    def put_durable_state(self, node_id: NodeId, durable_state: DurableState) -> None:
        """Replace the disk of a stopped node's machine."""
        self._durable_states[node_id] = durable_state

    def open_machine(self, node_id: NodeId) -> StateMachine:
        return KeyValueMachine(self.durable_state(node_id), self._chunk_bytes)

    def lose_state(self, node_id: NodeId) -> None:
        self._durable_states[node_id] = DurableState()

    def check_state(self, node_id: NodeId, machine: StateMachine, description: str) -> None:
        assert isinstance(machine, KeyValueMachine)
        expected = self._answers.state(machine.applied_index)
        if machine.state != expected and "state_follows_the_log" not in self._ignored:
            actual = f"{machine.state} at {machine.applied_index}"
            raise Violation(
                "state_follows_the_log",
                f"node {node_id}: {description} is {actual}, but the log gives {expected}",
            )

    def crashed(self, node_id: NodeId) -> None:
        """Do nothing: the durable state survives."""

    def check_applied(
        self, node_id: NodeId, machine: StateMachine, entries: Sequence[Entry], results: Sequence[object]
    ) -> None:
        """Do nothing: each client checks its own result, and the states of other nodes are compared."""

    def open_snapshot(self, node_id: NodeId, machine: SnapshotMachine) -> SnapshotSource:
        return machine.open_snapshot()

    def read(self, machine: StateMachine, key: int) -> int:
        assert isinstance(machine, KeyValueMachine)
        return machine.read(key)
