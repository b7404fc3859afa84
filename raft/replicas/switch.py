"""Proposes the SWITCH entry, a feature gate for a rule that older releases lack (ADR 0041).

Before that entry, a JsonMachine keeps the changes of a refused command, and a RowMachine lets a command touch
any number of rows. So stored logs replay as before, and old and new members agree during an upgrade. The
entry is proposed before the next command once all members report that they know the rule. Learners that have
never run are not waited for.

If an older release runs later, it cannot diverge unnoticed. One without rollbacks stops at the entry, and
rejects later images. One without the limit casts another vote on a command that exceeds it.
"""

from contextlib import suppress

from raft.common.origin import SWITCH
from raft.core.errors import ProposalDropped
from raft.core.ready import Role
from raft.core.types import NodeId, Term
from raft.runtime.components import Components


class Switch:
    """Proposes the SWITCH entry. Any number of members may do so, since only the first entry has an effect.
    If this process bootstraps a new cluster (`is_founder`), it need not hear from unreachable members."""

    def __init__(self, components: Components, *, is_founder: bool) -> None:
        self._parts = components.parts
        self._wait_ticks = components.config.election_timeout_ticks
        self._is_founder = is_founder
        self._supports_switch: dict[NodeId, bool] = {}
        """Whether each member supports the entry, as last reported. Retained while the member is down."""
        self._awaited_ticks: dict[NodeId, int] = {}
        """The tick at which this member began waiting for each peer's report."""
        self._appended_term: Term = 0

    def record(self, node_id: NodeId, knows_switch: bool) -> None:
        self._supports_switch[node_id] = knows_switch

    def propose(self, ticks: int) -> bool:
        """Propose the entry if all members support it. Return False while commands must wait for a report."""
        parts, core = self._parts, self._parts.core.view
        if self._appended_term == core.term or not core.leader:
            return True
        members, connected = parts.members.effective, parts.transport.connected()
        if not all(self._supports_switch.get(i, True) for i in members):
            return True
        started = {i for i, m in members.items() if not m.is_learner or m.incarnation or i in connected}
        silent = started - self._supports_switch.keys() - {core.node_id}
        since_ticks = [self._awaited_ticks.setdefault(node_id, ticks) for node_id in silent]
        if silent and ticks <= max(since_ticks) + self._wait_ticks:
            return False
        if not silent or (self._is_founder and not silent & connected):
            # If the core drops the entry, it will drop the commands that follow for the same reason.
            with suppress(ProposalDropped):
                parts.core.propose([SWITCH])
                if core.role is Role.LEADER:
                    self._appended_term = core.term
        return True
