"""What the client does when members are silent or have no leader. On virtual time."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest

from kvstore.client import Client, OutcomeUnknown, Unavailable
from ngrpc import StatusCode
from tests.support.coordinator.world import virtually
from tests.support.endpoints import Script, empty, never
from tests.support.kvstore.channel import Server, connecting_to


class Member:
    """A member without sessions, whose answers come from a script. It records the calls."""

    def __init__(self, script: Script) -> None:
        self.calls: list[str] = []
        self.server, self._script = Server({}), script
        self.server.handlers = self

    def service(self, details: Any) -> Any:
        async def answer(request: bytes, context: Any) -> bytes:
            if details.method.startswith("/quorumlogpb.Sessions/"):
                await context.abort(StatusCode.UNIMPLEMENTED, "")
            self.calls.append(details.method.rpartition("/")[2])
            return await self._script(self.calls[-1], context)

        return SimpleNamespace(request_streaming=False, unary_unary=answer)


@asynccontextmanager
async def scripted(*scripts: Script, **options: float):
    """Yield a member for each script, and a client that knows them in this order."""
    members = {f"n{number}:2379": Member(script) for number, script in enumerate(scripts)}
    with connecting_to(lambda endpoint: members[endpoint].server):
        async with Client([*members], **options) as client:
            yield *members.values(), client


async def no_leader(method: str, context: Any) -> bytes:
    return await context.abort(StatusCode.UNAVAILABLE, "etcdserver: no leader")


@virtually
async def test_a_write_without_an_answer_is_unknown() -> None:
    async with scripted(never, empty) as (first, second, client):
        with pytest.raises(OutcomeUnknown, match="no answer"):
            await client.delete(b"k", timeout_s=1)
        assert (first.calls, second.calls) == (["DeleteRange"], [])
        await client.put(b"k")  # the client does not start with the silent member again
        assert (first.calls, second.calls) == (["DeleteRange"], ["Put"])


@virtually
async def test_without_a_leader_the_time_limit_ends_it() -> None:
    async with scripted(no_leader) as (_, client):
        for call in (client.put(b"k", timeout_s=1), client.get(b"k", timeout_s=1)):
            with pytest.raises(Unavailable, match="no leader") as caught:
                await call
            assert caught.value.applied == "no"


@virtually
async def test_an_error_names_the_whole_time_limit_and_not_its_rest() -> None:
    async with scripted(never, timeout_s=2.25) as (_, client):
        with pytest.raises(OutcomeUnknown, match=r"no answer within 2\.25 s"):
            await client.put("k", "v")


@virtually
async def test_no_write_is_sent_without_time_for_its_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.client.failover._ROUND_S_MIN", 5.0)

    async def first_no_leader_then_silence(method: str, context: Any) -> bytes:
        return await (no_leader if len(server.calls) == 1 else never)(method, context)

    async with scripted(first_no_leader_then_silence) as (server, client):
        with pytest.raises(Unavailable, match="no leader"):
            await client.put(b"k", timeout_s=5.0)
        assert server.calls == ["Put"]


@virtually
async def test_a_read_does_not_wait_for_a_paused_member() -> None:
    async with scripted(never, empty, connect_timeout_s=1) as (first, second, client):
        await client.get(b"k")
        await client.get(b"k")
        assert (first.calls, second.calls) == (["Range"], ["Range", "Range"])


@virtually
async def test_a_slow_read_is_not_cut_short() -> None:
    second_asked = asyncio.Event()

    async def slow(method: str, context: Any) -> bytes:
        await second_asked.wait()
        return b""

    async def slower(method: str, context: Any) -> bytes:
        second_asked.set()
        return await never(method, context)

    async with scripted(slow, slower, connect_timeout_s=1) as (first, second, client):
        await client.get(b"k")
        assert (first.calls, second.calls) == (["Range"], ["Range"])


@virtually
async def test_a_read_without_an_answer_ends_at_the_time_limit() -> None:
    async with scripted(never) as (_, client):
        with pytest.raises(Unavailable, match="no answer") as caught:
            await client.get(b"k", timeout_s=1)
        assert caught.value.code == "DEADLINE_EXCEEDED"
