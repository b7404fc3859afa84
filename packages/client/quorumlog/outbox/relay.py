# Delivers the messages of the table. Any number of relays may share it, in services or by themselves.

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final, Self

from ..databases import Database, Source, check_source, transact, use
from ..io import LoopIo
from .delivery import Brokers, Delivery
from .table import KEEP_S, PER_URL_MAX, Message, Outcome, claim, remove_some, settle

DELIVERIES_MAX: Final = 32
"""Messages that one relay delivers at the same time, each over a connection of its own."""
OTHERS_S: Final = 1.0
"""How often a relay looks only for URLs to which it delivers nothing. So a long backlog for one URL does not
hold up the others."""
LEASE_MARGIN_S: Final = 20.0
"""The time to write an outcome, also if the database is busy."""

logger = logging.getLogger("quorumlog.outbox")


class Relay:
    """Delivers messages while its block runs: `async with` on an event loop, `with` in any other program,
    where it has a thread of its own."""

    def __init__(
        self,
        connect: Source,
        *,
        coordinator: str | None = None,
        kafka: str | Mapping[str, Any] | None = None,
        rabbitmq: str | None = None,
        timeout_s: float = 10.0,
        poll_s: float = 1.0,
        keep_s: float = KEEP_S,
    ) -> None:
        """`connect` opens the database, as for a participant.

        Messages to brokers need their addresses: `coordinator` as for `Coordinator`; `kafka`, which is
        HOST:PORT,... or settings of librdkafka; `rabbitmq`, which is a URL. Missing ones come from the
        environment variables QUORUMLOG_COORDINATOR, QUORUMLOG_KAFKA and QUORUMLOG_RABBITMQ.

        `timeout_s` is the time for one attempt. The relay looks for new messages every `poll_s`, and deletes
        them `keep_s` after their end. Raises TypeError and ValueError.
        """
        check_source(connect)
        if timeout_s <= 0 or poll_s <= 0 or keep_s < 0:
            raise ValueError("timeout_s and poll_s must be more than 0, and keep_s at least 0")
        self._connect = connect
        self._brokers = Brokers(coordinator, kafka, rabbitmq)
        self._timeout_s = timeout_s
        self._poll_s = poll_s
        self._keep_s = keep_s
        self._io = LoopIo()
        self._stop: Callable[[], Any] = lambda: None
        self._problem = ""
        """The last one of the database, which is logged once."""
        self._ended: asyncio.Task[None] | threading.Thread | None = None

    async def __aenter__(self) -> Self:
        stopped = asyncio.Event()
        self._stop = stopped.set
        self._ended = asyncio.create_task(self.run(stopped))
        return self

    async def __aexit__(self, *_: object) -> None:
        assert isinstance(self._ended, asyncio.Task)
        self._stop()
        await self._ended

    def __enter__(self) -> Self:
        is_ready = threading.Event()

        async def main() -> None:
            stopped, loop = asyncio.Event(), asyncio.get_running_loop()
            self._stop = lambda: loop.call_soon_threadsafe(stopped.set)
            is_ready.set()
            await self.run(stopped)

        # If the program ends without leaving the block, the thread does not keep it alive.
        self._ended = threading.Thread(target=lambda: asyncio.run(main()), name="outbox", daemon=True)
        self._ended.start()
        is_ready.wait()
        return self

    def __exit__(self, *_: object) -> None:
        assert isinstance(self._ended, threading.Thread)
        self._stop()
        self._ended.join()

    async def run(self, stopped: asyncio.Event) -> None:
        """Deliver messages until `stopped` is set. Then finish the calls that are under way."""
        delivery = Delivery(self._timeout_s, self._brokers)
        stopping = asyncio.create_task(stopped.wait())
        running: dict[asyncio.Task[Outcome], Message] = {}
        outcomes: list[tuple[Message, Outcome]] = []
        now, others_at = asyncio.get_running_loop().time, 0.0
        try:
            while True:
                room = 0 if stopping.done() else DELIVERIES_MAX - len(running)
                try:
                    called = Counter(message.url for message in running.values())
                    busy_from = PER_URL_MAX
                    if now() >= others_at:
                        busy_from, others_at = 1, now() + OTHERS_S
                    claimed = await self._take_turn(outcomes, room, called, busy_from)
                    outcomes, self._problem = [], ""
                except Exception as error:
                    claimed = []  # and the outcomes are written later, or the leases end
                    self._tell(error)
                running |= {asyncio.create_task(delivery.deliver(each)): each for each in claimed}
                if stopping.done() and not running:
                    return
                awaited = running if stopping.done() else {stopping, *running}
                await asyncio.wait(awaited, timeout=self._poll_s, return_when=asyncio.FIRST_COMPLETED)
                done = [task for task in running if task.done()]
                outcomes += [(running.pop(task), task.result()) for task in done]
        finally:
            for task in (stopping, *running):
                task.cancel()
            await delivery.close()

    async def _take_turn(
        self, outcomes: list[tuple[Message, Outcome]], room: int, called: Counter[str], busy_from: int
    ) -> list[Message]:
        # Write the outcomes, delete old messages and claim new ones, all in one transaction.

        async def turn(database: Database) -> list[Message]:
            for message, outcome in outcomes:
                await settle(database, message, outcome, self._keep_s)
            if not room:
                return []
            await remove_some(database)
            lease_s = self._timeout_s + LEASE_MARGIN_S
            return await claim(database, room, called, lease_s, busy_from=busy_from)

        def run_turn() -> Any:
            try:
                return use(self._connect, lambda database: transact(database, turn))
            finally:
                # Django does this after each request.
                getattr(self._connect, "close_if_unusable_or_obsolete", lambda: None)()

        claimed: list[Message] = await self._io.call(run_turn)
        return claimed

    def _tell(self, error: Exception) -> None:
        problem = f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"
        if problem != self._problem:
            self._problem = problem
            logger.warning("the database of the outbox fails, and is tried again: %s", problem)
