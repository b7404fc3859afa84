"""`check` calls a state machine only as the interface allows, and does not blame it for the network."""

from pathlib import Path

import pytest

import raft
from raft.core.errors import MemberRemoved
from raft.runtime import parts
from raft.testing import check
from raft.testing.nodes.calls import ClientCalls
from raft.testing.simulator import Result
from tests.support.seeds import run_until_counted


class ClosedOnce(raft.JsonMachine):
    def __init__(self, directory: Path) -> None:
        super().__init__(lambda state, command: state.append(command), [])
        self.is_closed = False

    def close(self) -> None:
        assert not self.is_closed
        self.is_closed = True


def checked(seed: int) -> Result:
    return Result(
        seed, counts=check(ClosedOnce, lambda _: [], seeds=[seed], steps=500, in_second_process=False)
    )


@pytest.mark.slow
def test_a_start_that_fails_does_not_close_the_machine_of_the_previous_one(monkeypatch) -> None:
    open_log, starts = parts._open_log, set()

    async def fail_every_second_time(config, *others):
        starts.symmetric_difference_update({config.node_id})
        if config.node_id not in starts:
            raise MemberRemoved("an expected end, before the machine is opened")
        return await open_log(config, *others)

    monkeypatch.setattr(parts, "_open_log", fail_every_second_time)
    run_until_counted(checked, "stops", times=10)


@pytest.mark.slow
def test_clients_that_wait_for_lost_proposals_are_no_finding(monkeypatch) -> None:
    begin = ClientCalls.begin

    def lose_until_faults_stop(calls, *call):
        if calls._node.world.faults_stopped:
            begin(calls, *call)

    monkeypatch.setattr(ClientCalls, "begin", lose_until_faults_stop)
    monkeypatch.setattr("raft.testing.actors.clients.Client._timeout_ticks", lambda _: 10_000)
    assert checked(1).counts["writes_acknowledged"]
