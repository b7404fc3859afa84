"""The in-memory coordinator of `quorumlog.testing` answers like the real one."""

import asyncio
import json
from typing import Any

import pytest

from coordinator.testing.cluster import UNIX_MS
from quorumlog import Rejected
from quorumlog.testing.coordinator import Coordinator
from tests.library.workflows.world import World, virtually

HINTS = ("free", "changed", "suspects")
FUNCTIONS = {"ann": ["order"], "bob": ["order", "refund"]}
"""Of each worker. "web" is a client."""


class Both:
    """Sends each request to both coordinators, and compares their answers."""

    def __init__(self) -> None:
        self.real = World()
        self.stand_in = Coordinator(lambda: UNIX_MS + round(asyncio.get_running_loop().time() * 1000))
        self._numbers: dict[tuple[str, int], int] = {}

    async def __aenter__(self) -> Both:
        await self.real.start()
        await self.poll("ann")
        await self.poll("bob")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.real.cluster.__aexit__()

    async def _request(self, route: str, worker: str, **body: Any):
        return await self.real.request(route, json.dumps({"service": "shop", "process": worker, **body}))

    async def command(self, worker: str, do: str, gid: str, **fields: Any) -> Any:
        command = {"do": do, "gid": gid, **fields}
        [real] = json.loads((await self._request("batch", worker, commands=[command])).text)["answers"]
        found = {**self.stand_in.command("shop", worker, command)}
        # The real one takes a few milliseconds to write.
        assert abs(found.pop("timer_ms", -1000) - real.pop("timer_ms", -1000)) < 500
        for entry, own in zip(real.get("entries", ()), found.get("entries", ()), strict=True):
            if entry["kind"] == "granted":  # the real token is a revision
                entry["data"] = own["data"]
            assert abs(own.pop("at", -1000) - entry.pop("at", -1000)) < 500
        if real.get("status") == 404:
            real["error"] = found["error"]
        assert found == real
        return real

    async def start(self, worker: str, gid: str, count: int = 1, function: str = "order", parent: str = ""):
        call = {"function": function, "arguments": json.dumps([[count], {}]), "fingerprint": str(count)}
        return await self.command(worker, "start", gid, parent=parent, **call)

    async def append(
        self, worker: str, gid: str, *entries: dict, claim: int = 1, seen: int = 0, **fields: Any
    ):
        if entries or fields:
            number = self._numbers[gid, claim] = self._numbers.get((gid, claim), 0) + 1
            fields |= {"number": number, "entries": [*entries]}
        return await self.command(worker, "append", gid, claim=claim, seen=seen, **fields)

    async def poll(self, worker: str) -> dict:
        await asyncio.sleep(0.1)  # the real one's hints may lag
        functions = dict.fromkeys(FUNCTIONS[worker], (0, 0))
        body = {"patience_ms": 600_000, "wait_ms": 0, "own": [], "functions": functions, "capacity": 100}
        real = json.loads((await self._request("poll", worker, **body)).text)
        found = await self.stand_in.poll("shop", worker, body)
        assert found.keys() == real.keys()
        assert [found[name] for name in HINTS] == [real[name] for name in HINTS]
        return {name: real[name] for name in HINTS if real[name]}

    async def ended(self, worker: str, *awaited: str) -> list[str]:
        await asyncio.sleep(0.1)
        body = {"awaited": awaited, "wait_ms": 0}
        real = json.loads((await self._request("await", worker, **body)).text)
        assert await self.stand_in.await_ends(body) == real
        return real["ended"]

    async def leave(self, worker: str) -> None:
        await self._request("leave", worker)
        self.stand_in.leave(worker)

    async def accepts(self, route: str, gid: str, **body: str) -> bool:
        is_accepted = (await self._request(route, "ann", gid=gid, **body)).status == 200
        try:
            send = getattr(self.stand_in, route.replace("message", "send_message"))
            send(gid, body["data"] if route == "cancel" else body)
        except Rejected:
            assert not is_accepted
        else:
            assert is_accepted
        return is_accepted


def kinds(answer: Any) -> list[str]:
    return [entry["kind"] for entry in answer["entries"]]


def step(kind: str, step_id: str = "01", **fields: Any) -> dict:
    return {"id": step_id, "kind": kind, "name": "pay", **fields}


def lock(*keys: str) -> dict:
    return step("lock", "02", name=json.dumps(keys))


@virtually
async def test_starts_and_a_takeover() -> None:
    async with Both() as both:
        assert (await both.start("ann", "a"))["is"] == "claimed"
        assert (await both.start("bob", "a"))["is"] == "busy"
        assert (await both.start("bob", "a", count=2))["is"] == "taken"
        assert (await both.start("bob", "a", function="other"))["is"] == "error"
        await both.append("ann", "a", step("begun"), step("done", data="3"), attention="it is slow")
        assert kinds(await both.start("ann", "a")) == ["begun", "done"]
        await both.leave("ann")
        assert await both.poll("bob") == {"free": ["a"]}
        assert await both.ended("bob", "a") == []
        assert kinds(await both.command("bob", "claim", "a")) == ["begun", "done", "claim"]
        assert (await both.append("ann", "a"))["status"] == 410
        assert (await both.append("bob", "a", claim=2, seen=3, status="succeed", data="3"))["text"] == "3"
        assert await both.ended("bob", "a") == ["a"]
        assert (await both.start("bob", "a"))["is"] == "ended"
        assert not await both.accepts("cancel", "a", data="")


@virtually
async def test_timers_and_events() -> None:
    async with Both() as both:
        await both.start("ann", "a")
        timers = [step("timer", f"0{seconds}", after_ms=1000 * seconds) for seconds in (3, 1, 2, 9)]
        await both.append("ann", "a", *timers)
        await both.append("ann", "a", seen=4, dropped_timers=["02"])
        await asyncio.sleep(5)
        assert await both.accepts("send", "a", event="paid", data="1")
        assert await both.accepts("send", "a", event="paid", data="1")
        assert not await both.accepts("send", "a", event="paid", data="2")
        assert not await both.accepts("send", "unknown", event="paid", data="1")
        assert await both.poll("ann") == {"changed": ["a"]}
        assert kinds(await both.append("ann", "a", seen=4)) == ["fired", "fired", "event"]
        await both.append("ann", "a", seen=7)
        assert await both.poll("ann") == {}
        await asyncio.sleep(5)
        assert kinds(await both.append("ann", "a", seen=7)) == ["fired"]


@virtually
async def test_a_cancel_before_the_end() -> None:
    async with Both() as both:
        await both.start("ann", "a")
        assert await both.accepts("cancel", "a", data="too dear")
        assert await both.accepts("cancel", "a", data="again")
        assert not await both.accepts("send", "a", event="paid", data="1")
        assert kinds(await both.append("ann", "a", status="succeed", data="3")) == ["cancel"]
        await both.append("ann", "a", seen=1, status="failed", data="cancelled: too dear")
        assert await both.accepts("cancel", "a", data="")


@virtually
async def test_a_rollback_with_children() -> None:
    async with Both() as both:
        await both.start("ann", "a")
        await both.start("ann", "child", parent="a")
        await both.start("ann", "stranger")
        await both.append("ann", "a", step("rollback", "", data="no"), status="aborting", data="no")
        assert (await both.start("ann", "late", parent="a"))["is"] == "busy"
        for gid, expected in {"child": "busy", "stranger": "over", "late": "over"}.items():
            assert (await both.command("ann", "cancel_child", gid, parent="a"))["is"] == expected
        [cancel] = (await both.append("ann", "child"))["entries"]
        await both.append("ann", "child", seen=1, status="failed", data=cancel["data"])
        assert (await both.command("ann", "cancel_child", "child", parent="a"))["is"] == "over"
        assert (await both.append("ann", "a", seen=1, status="failed", data="no"))["text"] == "no"


@virtually
async def test_a_halt() -> None:
    async with Both() as both:
        await both.start("ann", "a")
        await both.append("ann", "a", attention="KeyError", halt="here")
        assert (await both.start("ann", "a"))["trouble"] == "KeyError"
        assert await both.ended("ann", "a") == ["a"]


@virtually
async def test_a_client_starts_what_only_one_worker_defines() -> None:
    async with Both() as both:
        assert (await both.start("web", "a", function="refund"))["is"] == "busy"
        assert await both.poll("ann") == {}
        assert await both.poll("bob") == {"free": ["a"]}
        assert (await both.command("ann", "claim", "a"))["is"] == "busy"
        assert kinds(await both.command("bob", "claim", "a")) == ["claim"]
        assert (await both.command("web", "progress", "a"))["data"] == "null"
        await both.append("bob", "a", step("begun"), step("attempt", attempts=2), seen=1, progress='"paid"')
        assert (await both.command("web", "result", "a"))["is"] == "busy"
        await both.append("bob", "a", step("failed"), seen=3, status="succeed", data="3")
        assert (await both.command("web", "result", "a"))["text"] == "3"
        assert (await both.command("web", "progress", "a"))["data"] == '"paid"'
        assert (await both.command("web", "result", "unknown"))["status"] == 404
        assert await both.ended("web", "a", "unknown") == ["a", "unknown"]

        await both.start("web", "b")
        assert await both.accepts("cancel", "b", data="")
        assert (await both.command("web", "result", "b"))["status"] == "failed"


@virtually
async def test_messages_outlive_a_journal() -> None:
    async with Both() as both:

        async def accepts(message_id: str, data: str) -> bool:
            return await both.accepts("message", "a", name="item", message_id=message_id, data=data)

        await both.start("ann", "a")
        assert [await accepts(*each) for each in ("x1", "x1", "x2", "y2")] == [True, True, False, True]
        [_, second, _] = (await both.append("ann", "a", step("timer", after_ms=1000)))["entries"]
        restart = {"restart": {"entries": 3, "messages": 1, "bytes": 1}, "data": "[[2], {}]"}
        assert (await both.append("ann", "a", second, seen=3, **restart))["is"] == "released"
        assert await accepts("x", "1")
        assert await accepts("z", "3")
        assert await both.poll("bob") == {"free": ["a"]}
        claimed = await both.command("bob", "claim", "a")
        assert (kinds(claimed), claimed["arguments"]) == (["message", "message", "claim"], "[[2], {}]")
        assert await both.accepts("cancel", "a", data="")
        assert kinds(await both.append("bob", "a", claim=2, seen=3, **restart)) == ["cancel"]
        assert not await accepts("w", "4")


@pytest.mark.parametrize("waker", ["timer", "event", "child", "lock", "cancel"])
@virtually
async def test_a_suspended_workflow_is_woken(waker: str) -> None:
    async with Both() as both:
        await both.start("ann", "other")
        await both.append("ann", "other", lock("x") if waker == "lock" else lock("y"))
        await both.append("ann", "other", seen=2)
        await both.start("ann", "a")
        waits = [step("timer", after_ms=5000), *[lock("x")] * (waker == "lock")]
        await both.append("ann", "a", *waits)
        children = ["other"] * (waker == "child")
        assert (await both.append("ann", "a", seen=0, suspend=children))["is"] == "appended"
        assert (await both.append("ann", "a", seen=len(waits), suspend=children))["is"] == "released"
        assert await both.poll("bob") == {}
        assert (await both.start("bob", "a"))["is"] == "busy"
        assert await both.ended("bob", "a") == []
        if waker == "timer":
            await asyncio.sleep(5)
        elif waker == "event":
            await both.accepts("send", "a", event="paid", data="1")
        elif waker == "cancel":
            await both.accepts("cancel", "a", data="")
        else:
            await both.append("ann", "other", seen=2, status="succeed", data="3")
        assert await both.poll("bob") == {"free": ["a"]}
        assert (await both.command("bob", "claim", "a"))["is"] == "claimed"


@virtually
async def test_locks_are_granted_in_the_order_of_arrival() -> None:
    async with Both() as both:
        for gid, keys in {"a": "x", "b": "xy", "c": "y", "d": "x"}.items():
            await both.start("ann", gid)
            assert kinds(await both.append("ann", gid, lock(*keys))) == ["lock", *["granted"] * (gid == "a")]
        await both.append("ann", "a", seen=2, status="aborting", data="no")
        assert await both.poll("ann") == {}
        await both.append("ann", "b", seen=1, status="aborting", data="no")
        assert await both.poll("ann") == {"changed": ["c"]}
        assert kinds(await both.append("ann", "c", seen=1)) == ["granted"]
        assert kinds(await both.append("ann", "d", seen=1)) == []
        await both.append("ann", "a", seen=2, status="failed", data="no")
        assert kinds(await both.append("ann", "d", seen=1)) == ["granted"]
