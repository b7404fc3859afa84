"""Names are looked up side by side, however long the name server takes for one of them."""

from __future__ import annotations

import asyncio
import queue
import socket
import threading

import pytest

from ngrpc.sockets import names
from ngrpc.sockets.names import look_up

MORE_THAN_THE_LOOP_HAS_THREADS = 40


async def test_names_without_an_answer_delay_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    may_answer = threading.Event()

    def getaddrinfo(host: str, port: int, **_: object) -> list[object]:
        asked.append(host)
        if host.startswith("silent"):
            may_answer.wait(60)
            raise socket.gaierror(socket.EAI_AGAIN, "try again")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    silent = [f"silent{number}" for number in range(MORE_THAN_THE_LOOP_HAS_THREADS)]
    waiting = [asyncio.create_task(look_up(name, 1)) for name in (*silent, *silent)]
    try:
        async with asyncio.timeout(30):
            [(*_, address)] = await look_up("quick", 1)
            assert address == ("127.0.0.1", 1)
            assert await asyncio.to_thread(int, "1") == 1
        waiting.pop().cancel()  # the others go on waiting for the same lookup
    finally:
        may_answer.set()
    ends = await asyncio.gather(*waiting, return_exceptions=True)
    assert {type(end) for end in ends} == {socket.gaierror}
    assert sorted(asked) == sorted([*silent, "quick"])


async def test_the_last_answer_is_served_while_the_name_server_is_slow_or_down(monkeypatch) -> None:
    answers = queue.Queue()

    def getaddrinfo(*_: object, **__: object) -> object:
        if isinstance(answer := answers.get(timeout=60), int):
            raise socket.gaierror(answer, "no answer")
        return answer

    async def answer_late(answer: object) -> None:
        pending = asyncio.wrap_future(names._pending["member", 1])
        answers.put(answer)
        await pending

    async def answered(answer: object) -> object:
        answers.put(answer)
        return await look_up("member", 1)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(names, "SERVE_STALE_AFTER_S", 0)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await look_up("member", 1)
    await answer_late(["first"])
    assert await look_up("member", "1") == ["first"]
    await answer_late(["second"])
    monkeypatch.setattr(names, "RECENT_S", -1)
    assert await answered(socket.EAI_AGAIN) == ["second"]
    assert await answered(["third"]) == ["third"]
    for error in socket.EAI_NONAME, socket.EAI_AGAIN:  # the name is gone
        with pytest.raises(socket.gaierror):
            await answered(error)
