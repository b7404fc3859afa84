"""How many requests a process sends, and with what."""

import asyncio
import json
from contextvars import Context

import pytest

from quorumlog.http import Reply
from quorumlog.workflows.calls import service_client
from quorumlog.workflows.journal.connection import Connection
from quorumlog.workflows.worker.worker import Settings, Worker
from tests.support.coordinator.world import virtually


class Transport:
    """Keeps the requests, and answers each after 10 ms. `answer` gets its body."""

    def __init__(self, answer) -> None:
        self.requests = []
        self._answer = answer

    async def post(self, route: str, body: str, gid: str = "") -> Reply:
        self.requests.append(request := json.loads(body))
        await asyncio.sleep(0.01)
        return Reply(200, json.dumps(self._answer(request)))


@pytest.mark.parametrize(("commands", "sizes"), [(64, [64]), (128, [64, 64]), (255, [128, 127])])
@virtually
async def test_many_commands_go_in_two_concurrent_batches(commands: int, sizes: list[int]) -> None:
    transport = Transport(lambda request: {"answers": [{"is": "busy"} for _ in request["commands"]]})
    connection = Connection(transport, "shop")
    answers = [connection.command(f"g{number}", {"do": "claim"}) for number in range(commands)]
    await asyncio.sleep(0.005)
    assert [len(request["commands"]) for request in transport.requests] == sizes
    await asyncio.gather(*answers)


@pytest.mark.parametrize(("runs_here", "polls"), [(True, 1), (False, 2)])
@virtually
async def test_polls_for_results_pause_if_the_workflows_have_run_here(runs_here: bool, polls: int) -> None:
    transport, here = Transport(lambda request: {"ended": request["awaited"][:1]}), set()
    waiting = service_client.Results(Connection(transport, "shop"), asyncio.create_task, here.__contains__)
    waiters = [asyncio.create_task(waiting.wait(gid)) for gid in "ab"]
    await asyncio.sleep(0.005)
    here.update("a" * runs_here)
    await asyncio.sleep(0.03)
    assert len(transport.requests) == polls
    waiting.close()
    await asyncio.gather(*waiters)


@virtually
async def test_a_workflow_that_has_ended_during_a_heartbeat_is_not_claimed() -> None:
    transport = Transport(lambda request: {"cluster": "c", "changed": [*request["own"], "unread"]})
    worker = Worker(Settings("shop", {}, 5.0, 3, None), transport, None, Context())
    assert (await worker._heartbeat(0, ["ended"]))["changed"] == ["unread"]
