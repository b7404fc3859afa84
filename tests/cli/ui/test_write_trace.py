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


@pytest.mark.parametrize(("ambiguous_s", "index"), [(0, 7), (60, None)])
async def test_only_a_later_equal_put_is_another(monkeypatch, ambiguous_s: int, index: int | None) -> None:
    entries = chain([[], [Entry(7, 1, "put k")], [Entry(8, 1, "put k")]], repeat([]))

    async def observe(*_) -> Report:
        return Report(NodeState("n1", term=1), entries=next(entries))

    monkeypatch.setattr(write_trace, "observe", observe)
    monkeypatch.setattr(write_trace, "AMBIGUOUS_S", ambiguous_s)
    monkeypatch.setattr(write_trace, "LEADER_LAG_S_MAX", 0)
    trace = write_trace.WriteTrace(None, [], "put k")
    async with trace.running():
        pass
    assert (trace.result() or {}).get("index") == index
