"""A run with RowMachines, in which half of the proposals have an id, and are repeated at other members."""

import raft
from tests.mixed_programs.ledger import Violation
from tests.mixed_programs.simulation import CALL_TIMEOUT_S, Simulation


class RowSimulation(Simulation):
    has_rows = True

    async def _propose(self, node_id: int, command: list) -> None:
        if self.random.random() < 0.5:
            return await super()._propose(node_id, command)
        proposal_id = await self.nodes[node_id].new_proposal_id(timeout_s=CALL_TIMEOUT_S)
        outcomes = set()
        for _ in range(3):
            if not self.nodes:
                break
            node = self.nodes[self.random.choice(sorted(self.nodes))]
            try:
                await node.propose(command, timeout_s=CALL_TIMEOUT_S, proposal_id=proposal_id)
                outcomes.add("applied")
            except raft.Refused, KeyError:
                outcomes.add("refused")
            except raft.RaftError:
                self.counts["attempts_without_an_outcome"] += 1
        self.counts["repeated"] += 1
        if len(outcomes) > 1:
            raise Violation(f"{command} was reported both as applied and as refused")
        if "applied" not in outcomes:
            raise raft.Refused("by an attempt") if outcomes else raft.OutcomeUnknown("no attempt knows")
