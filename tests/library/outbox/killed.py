"""Kills a relay before and after each change of its database.

    python -m tests.library.outbox.killed DIRECTORY

The producer has two messages with the same key. The consumer refuses the first, so the reverse operation is
due, and does the second. The relay dies before its first transaction begins, then before that commits, then
before the second begins, and so on, until one finishes; each time another relay takes over when the leases
have ended. For each death, this program prints the statement, how both messages ended, and all effects in
their order.
"""

import asyncio
import os
import signal
import sqlite3
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from quorumlog import outbox
from quorumlog.outbox.relay import leases, scanner
from tests.library.outbox.consumer import Consumer
from tests.support.outbox_producer import Producer, connect_fast, until


def in_a_process(run: Callable[[], Any]) -> int:
    """Run a function in a process of its own, and return the exit code."""
    child = os.fork()
    if child == 0:
        run()
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def connect_and_die(path: Path, numbers: Any, last: int, told: int) -> sqlite3.Connection:
    """Return a connection that kills this process instead of executing the BEGIN or COMMIT with the number
    `last`. Before that, it writes the statement to the file `told`."""

    def trace(sql: str) -> None:
        if sql.startswith(("BEGIN", "COMMIT")) and next(numbers) == last:
            os.write(told, sql.encode())
            os.kill(os.getpid(), signal.SIGKILL)

    connection = connect_fast(path)
    connection.set_trace_callback(trace)
    return connection


def relay(producer: Producer, connect: Callable[[], Any], later_ms: int = 0) -> None:
    """Deliver everything. `later_ms` is how far the clock of this relay is ahead."""
    now_ms = leases.now_ms
    leases.now_ms = scanner.now_ms = lambda: now_ms() + later_ms

    async def run() -> None:
        async with outbox.Relay(connect, poll_s=60):
            await until(producer.is_done)

    asyncio.run(run())


def main(directory: Path) -> None:
    consumer = Consumer(directory / "consumer.db")
    consumer.refused = {1}
    reader, writer = os.pipe()
    server = os.fork()
    if server == 0:

        async def serve() -> None:
            async with consumer.serve() as url:
                os.write(writer, url.encode())
                await asyncio.Event().wait()

        asyncio.run(serve())
    url = os.read(reader, 100).decode()
    try:
        for statement in count(1):
            path = directory / f"{statement}.db"
            producer = Producer(partial(connect_fast, path))
            options = {"reverse": f"{url}/reverse", "check_back": f"{url}/was_done"}
            producer.add(f"{url}/do", [1], key="k", **options)
            producer.add(f"{url}/do", [2], key="k")
            told_reader, told = os.pipe()
            dying = partial(connect_and_die, path, count(1), statement, told)
            was_killed = in_a_process(partial(relay, producer, dying)) == -signal.SIGKILL
            os.close(told)
            with open(told_reader, encoding="utf-8") as file:
                sql = file.read() or "-"
            if was_killed:
                in_a_process(partial(relay, producer, producer.connect, 3_600_000))
            print(sql.split()[0], *producer.states(), *consumer.take_effects())
            if not was_killed:
                return
    finally:
        os.kill(server, signal.SIGKILL)
        os.waitpid(server, 0)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
