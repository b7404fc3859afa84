"""Delays TCP connections on loopback, to simulate a distant link: relay.py DELAY_MS PORT:TARGET_PORT ...

The relay runs in its own process, so that a busy load generator does not lengthen the delay. It prints one
line once it is listening.

A relay refuses connections while its target does. On a real link a refusal takes a round trip, but here it is
immediate. To compensate, the close of a connection is delayed by an extra round trip, so that a crash is
detected no sooner than in reality.
"""

import asyncio
import selectors
import sys
from collections.abc import Coroutine
from contextlib import AsyncExitStack, closing, suppress
from typing import Any, Final

from quorumlog_cli.cluster.relay import Relay, Splice

CHUNK_BYTES_MAX: Final = 64 * 1024
IN_FLIGHT_CHUNKS_MAX: Final = 4096
"""The queue size per direction, which exceeds what the relay can read during one delay. When the queue is
full, the sender blocks."""
POLL_S: Final = 0.05


class DelayingRelay(Relay):
    """Forwards data `delay_s` after its arrival. Sleeping in `hold` would not do that: the relay reads
    nothing meanwhile, so the next data would wait up to twice as long."""

    def __init__(self, port: int, target_port: int, delay_s: float) -> None:
        super().__init__(target_port)
        self.port = port
        self._delay_s = delay_s
        self._has_connection_ended = asyncio.Event()

    async def mirror_refusals(self) -> None:
        """Refuse connections whenever the target has stopped listening. Runs until it is cancelled."""
        while True:
            await self._has_connection_ended.wait()
            self._has_connection_ended.clear()
            await asyncio.sleep(self._delay_s)  # a dying process may close its port last
            if not await self._is_target_listening():
                await self.stop_listening()
                while not await self._is_target_listening():  # noqa: ASYNC110 (a port has no event)
                    await asyncio.sleep(POLL_S)
                await self.listen()

    async def _is_target_listening(self) -> bool:
        try:
            _, writer = await asyncio.open_connection(*self._target)
        except ConnectionError:
            return False
        writer.close()
        return True

    async def pump(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, splice: Splice, *, is_outward: bool
    ) -> None:
        now_s = asyncio.get_running_loop().time
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(IN_FLIGHT_CHUNKS_MAX)

        async def receive() -> None:
            with suppress(ConnectionError):
                while data := await reader.read(CHUNK_BYTES_MAX):
                    await in_flight.put((now_s() + self._delay_s, data))
            self._has_connection_ended.set()
            await in_flight.put((now_s() + 3 * self._delay_s, b""))

        async with asyncio.TaskGroup() as group:
            receiving = group.create_task(receive())
            with closing(writer), suppress(ConnectionError):
                while True:
                    due_s, data = await in_flight.get()
                    await asyncio.sleep(due_s - now_s())
                    if not data:
                        break
                    writer.write(data)
                    await writer.drain()
            receiving.cancel()


def run_with_precise_timers[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but with select(). epoll and uvloop round timers to whole milliseconds, which is
    as much as the delay between zones."""
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())) as runner:
        return runner.run(work)


async def _serve(delay_ms: str, *routes: str) -> None:
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for route in routes:
            port, target_port = map(int, route.split(":"))
            relay = DelayingRelay(port, target_port, float(delay_ms) / 1000)
            await stack.enter_async_context(relay)
            group.create_task(relay.mirror_refusals())
        print("listening", flush=True)


if __name__ == "__main__":
    run_with_precise_timers(_serve(*sys.argv[1:]))
