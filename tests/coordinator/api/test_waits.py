"""How long a request with `wait_result` waits over HTTP, on virtual time."""

import asyncio

import pytest

from coordinator.transaction import Result
from tests.support.coordinator.guarded import Api
from tests.support.coordinator.world import World, virtually

JAVA = {"subType": "saga"}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("client", "steps", "results", "status", "waits_s"),
    [
        ({}, 6, [], 425, 4),
        (JAVA, 6, [], 200, 6),
        (JAVA, 6, [Result.DONE] * 5 + [Result.REFUSED], 409, 6),
        (JAVA, 6, [Result.DONE] * 5 + [Result.BAD_ANSWER], 425, 8),
        (JAVA, 70, [], 425, 50),
    ],
)
@virtually
async def test_only_dtms_java_client_waits_while_a_saga_advances(client, steps, results, status, waits_s):
    async with World() as world:
        world.participants.takes_s = 1
        for number, result in enumerate(results, 1):
            world.participants.answers[f"{number:02}/action"] = [result]
        saga = {"gid": "g", "trans_type": "saga", "steps": [{"action": "http://a.example/do"}] * steps}
        now = asyncio.get_running_loop().time
        began_s, body = now(), saga | client | {"wait_result": True}
        answer = await Api(world).ask("unbound submit", "POST /api/dtmsvr/submit", body)
        assert (answer.status, round(now() - began_s)) == (status, waits_s)
