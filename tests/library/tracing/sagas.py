"""Sends a saga with a trace context."""

from aiohttp import ClientSession

from quorumlog import Saga


async def post(url: str, body: dict, *headers: tuple[str, str]) -> None:
    async with ClientSession() as session, session.post(url, json=body, headers=headers) as response:
        assert response.status == 200, await response.text()


def saga_of(participant, gid: str = "g", **options) -> Saga:
    saga = Saga(gid=gid, **options)
    saga.step(f"{participant.url}/a", compensate=f"{participant.url}/a")
    return saga
