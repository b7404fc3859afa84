"""The live view's trace of a write."""

from itertools import chain, repeat

import pytest

from quorumlog_cli.ui import write_trace
from quorumlog_cli.ui.states import Entry, NodeState, Replication, Report


@pytest.mark.slow
async def test_it_waits_for_a_leader_that_learns_of_the_commit_last(monkeypatch) -> None:
    majority_indexes = chain(repeat(6, 5), repeat(7))

    async def observe(*_) -> Report:
        state = NodeState("n1", term=1, replication=Replication({}, next(majority_indexes), None))
        return Report(state, entries=[Entry(7, 1, "put k")])

    monkeypatch.setattr(write_trace, "observe", observe)
    monkeypatch.setattr(write_trace, "LEADER_LAG_S_MAX", 60)
    trace = write_trace.WriteTrace(None, [], "put k")
    async with trace.running():
        pass
    assert trace.result()["majority_ms"] is not None
