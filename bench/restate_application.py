"""The benchmark transaction of coordinator.py, as a Restate workflow.

    python -m bench.restate_application STEPS PARTICIPANT_PORT INGRESS_PORT ADMIN_PORT OWN_PORT

Restate's server calls the function, so this process both serves the function and invokes it through the
server. Requires restate-sdk[serve]. The project itself need not be installed.
"""

import asyncio
import json
import logging
import sys
import uuid

import restate

from bench.application import ParticipantClient, run_loads
from quorumlog_cli.bench.http1 import Connection, post, status

REGISTRATION_S_MAX = 60
RETRY_S = 0.2


async def register(admin_port: int, own_port: int) -> None:
    """Register this service with the server. Either side may still be starting."""
    request = post("/deployments", json.dumps({"uri": f"http://127.0.0.1:{own_port}"}).encode())
    async with asyncio.timeout(REGISTRATION_S_MAX):
        connection = await Connection.open(admin_port)
        while status(await connection.exchange(request)) not in (200, 201):  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
    connection.close()


async def main(steps: int, port: int, ingress_port: int, admin_port: int, own_port: int) -> None:
    participant, ingress = ParticipantClient(port), ParticipantClient(ingress_port)
    order = restate.Workflow("order")

    async def run(context: restate.WorkflowContext, _request: dict[str, str]) -> str:
        answer = ""
        for _ in range(steps):
            answer = await context.run_typed("call", participant.call, path="/do")
        return answer

    order.main()(run)
    prefix = uuid.uuid4()

    async def work(number: int) -> None:
        await ingress.call(f"/order/{prefix}-{number}/run")

    logging.disable(logging.INFO)  # otherwise every request is logged
    server = asyncio.create_task(restate.serve(restate.app([order]), host="127.0.0.1", port=own_port))
    await register(admin_port, own_port)
    await run_loads(work)
    server.cancel()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
