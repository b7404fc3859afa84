"""A proposal with an id is applied once, and each repetition gets its first outcome."""

import asyncio
import json
from contextlib import suppress

import pytest

import raft
from raft.common.proposal_ids import attach_id, new_id
from raft.core.messages import StateReport
from raft.row_machine import proposals
from tests.raft.row_machine.machines import copy_state, ledger, opened, run
from tests.raft.runtime.virtual_cluster import VirtualJobs
from tests.support.raft.cluster import until

MOVE = ["move", 0, 1, 60]


def in_cluster(tmp_path, scenario, make_machine=lambda _: raft.RowMachine(ledger)):
    cluster = VirtualJobs(tmp_path)
    cluster.make_machine = make_machine
    cluster.run(scenario)


@pytest.mark.slow
def test_a_repetition_at_any_member_gets_the_first_outcome(tmp_path):
    async def scenario(cluster):
        nodes = cluster.nodes
        await cluster.write(1, "open", 0, 2)
        paid, refused = await nodes[2].new_proposal_id(), await nodes[3].new_proposal_id()
        assert await asyncio.gather(*(n.propose(MOVE, proposal_id=paid) for n in nodes.values())) == [40] * 3
        for node_id in (1, 2, 3):
            with pytest.raises(raft.Refused, match="not enough money"):
                await nodes[node_id].propose(MOVE, proposal_id=refused)
            await cluster.write(1, "open", 0, 2)  # now it would succeed
        await cluster.stop(3)
        await cluster.start(3)
        assert await nodes[3].propose(MOVE, proposal_id=paid, timeout_s=20) == 40
        with pytest.raises(raft.ProposalIdReused, match="another command"):
            await nodes[1].propose(["close", 0], proposal_id=paid)
        assert (await cluster.read(2))["account/0000000"]["balance"] == 100

    in_cluster(tmp_path, scenario)


def test_a_reader_gets_each_proposal_once_also_when_its_id_is_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(proposals, "IDS_MAX", 2)

    async def scenario(cluster):
        node = cluster.nodes[1]
        for command in (["open", 0, 2], MOVE, MOVE, ["close", 0]):
            proposal_id = await node.new_proposal_id()
            for attempt in (command, command, ["close", 1]):
                with suppress(raft.Refused, raft.ProposalIdReused):
                    await node.propose(attempt, proposal_id=proposal_id)
        await cluster.stop(3)
        await cluster.start(3)
        await cluster.read(3)
        log = cluster.nodes[3].committed(through=cluster.machines[3].applied_index)
        read = [(json.loads(command.data), command.is_refused) async for command in log]
        assert read == [(["open", 0, 2], False), (MOVE, False), (MOVE, True), (["close", 0], False)]

    in_cluster(tmp_path, scenario)


@pytest.mark.parametrize(("first", "kind"), [(None, raft.ProposalIdReused), (KeyError(), raft.Refused)])
def test_an_id_with_another_command_does_not_deny_the_first(first, kind):
    commands = [attach_id(f"{0:016x}-{0:024x}", command) for command in (b'{"at":1}', b'{"at":2}')]
    _, (error,) = run(raft.RowMachine(lambda *_: first), *commands)
    assert type(error) is kind and not error.retryable and "new" not in str(error)
    assert (error.applied == "no") == (first is not None)


def test_a_canary_does_not_repeat_a_result_that_the_voters_reject(tmp_path):
    async def scenario(cluster):
        canary, proposal_id = cluster.nodes[2], await cluster.nodes[2].new_proposal_id()
        cluster.drops = lambda message: isinstance(message, StateReport) and message.to == 2
        first = asyncio.create_task(cluster.nodes[1].propose(["steal"], proposal_id=proposal_id))
        await until(lambda: cluster.machines[2].state, "the canary has applied it")
        repeated = asyncio.create_task(canary.propose(["steal"], proposal_id=proposal_id))
        await asyncio.sleep(0.3)
        cluster.drops = lambda _: False
        with pytest.raises(raft.Refused):
            await first
        with pytest.raises(raft.OutcomeUnknown):
            await repeated

    def faulty(rows, _):
        rows["stolen"] = True

    in_cluster(tmp_path, scenario, lambda node_id: raft.RowMachine(faulty if node_id == 2 else ledger))


def test_an_id_needs_a_row_machine_and_must_come_from_a_node(tmp_path):
    async def scenario(cluster):
        for call in (cluster.nodes[1].new_proposal_id(), cluster.nodes[1].propose([], proposal_id=new_id(0))):
            with pytest.raises(TypeError, match="use a RowMachine"):
                await call
        with pytest.raises(ValueError, match="new_proposal_id"):
            await cluster.nodes[2].propose([], proposal_id="order-7")

    in_cluster(
        tmp_path, scenario, lambda i: raft.RowMachine(ledger) if i > 1 else raft.JsonMachine(ledger, {})
    )


def count_up(rows, _):
    rows["count"] = rows.get("count", 0) + 1
    return rows["count"]


def test_a_late_repetition_never_runs_also_after_a_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(proposals, "IDS_MAX", 3)
    monkeypatch.setattr(proposals, "REPETITIONS_MAX", 2)
    sender, receiver = opened(tmp_path / "sender", count_up), opened(tmp_path / "receiver", count_up)
    commands = [attach_id(new_id(index), b"[]") for index in (0, 1, 2, 3, 4)]
    assert run(sender, *commands) == [1, 2, 3, 4, 5]
    copy_state(sender, receiver)
    *late, third, fourth, fifth = (each.result for each in run(receiver, *commands))
    assert [type(error) for error in late] == [raft.OutcomeUnknown] * 2 and (third, fourth, fifth) == (
        3,
        4,
        5,
    )
    [foreign] = run(receiver, attach_id(new_id(1000), b"[]"))
    assert "not issued by this cluster" in str(foreign.result)
    assert receiver.state == {"count": 5} and receiver._replica.database.results.count == 3 + 2


class Declined(raft.Refused):
    def __init__(self, *, code):
        super().__init__(f"declined with {code}")
        self.code = code


@pytest.mark.parametrize(
    "outcome", [None, (1, {"a": b"x"}), KeyError("a"), OSError(2, "no"), Declined(code=51)]
)
def test_an_outcome_is_repeated_as_it_was(outcome):
    command = attach_id(new_id(0), b"[]")
    _, (repeated,) = run(raft.RowMachine(lambda *_: outcome), command, command)
    assert (repr(repeated), str(repeated)) == (repr(outcome), str(outcome))
    assert getattr(repeated, "__dict__", None) == getattr(outcome, "__dict__", None)


@pytest.mark.parametrize(
    ("outcome", "applied"),
    [(object(), "yes"), ("x" * 20_000, "yes"), (KeyError(object()), "no")],
    ids=range(3),
)
def test_an_outcome_that_cannot_be_kept_still_says_whether_it_was_applied(outcome, applied):
    command = attach_id(new_id(0), b"[]")
    _, (repeated,) = run(raft.RowMachine(lambda *_: outcome), command, command)
    assert repeated.applied == applied and "at an earlier attempt" in str(repeated)


@pytest.mark.slow
def test_a_repetition_waits_for_the_ack_policy_like_the_first_attempt(tmp_path):
    async def scenario(cluster):
        nodes = cluster.nodes
        await cluster.write(1, "open", 0, 2)
        await nodes[1].set_ack_policy(
            raft.AckPolicy(raft.AckRequirement(2), wait_timeout_ms=500), timeout_s=5
        )
        proposal_id = await nodes[1].new_proposal_id()
        cluster.network.isolate(3, [1, 2])
        for node_id in (1, 2):
            with pytest.raises(raft.PolicyUnmet) as caught:
                await nodes[node_id].propose(MOVE, proposal_id=proposal_id)
            assert caught.value.result == 40
        cluster.network.heal()
        await cluster.read(3)
        assert await nodes[3].propose(MOVE, proposal_id=proposal_id) == 40

    in_cluster(tmp_path, scenario)
