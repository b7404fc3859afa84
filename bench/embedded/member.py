"""One member of the ledger. It answers each line of JSON on its standard input, until that ends.

    python member.py SYSTEM DIRECTORY NUMBER ADDRESS...

PySyncObj runs it in an environment of its own, so each system imports its library when it starts.
"""

import asyncio
import json
import logging
import os
import random
import re
import sys
import threading
import time
from collections.abc import Iterator, MutableMapping
from pathlib import Path
from typing import Any

BALANCE = 1000
REFUSED_SHARE = 0.05
ACCOUNTS_PER_COMMAND = 2000


def transfer(accounts: MutableMapping[str, Any], command: list[Any]) -> bool:
    """Apply a command, and return False if the payer has too little money."""
    match command:
        case ["open", first, end]:
            for number in range(first, end):
                owner = f"Customer {number:09}, {number} Station Road, Leeds, United Kingdom, GB{number:020}"
                accounts[str(number)] = {"balance": BALANCE, "currency": "GBP", "owner": owner}
        case ["pay", payer, payee, amount]:
            if accounts[payer]["balance"] < amount:
                return False
            accounts[payer]["balance"] -= amount
            accounts[payee]["balance"] += amount
    return True


def openings(accounts: int) -> Iterator[list[Any]]:
    for first in range(0, accounts, ACCOUNTS_PER_COMMAND):
        yield ["open", first, min(first + ACCOUNTS_PER_COMMAND, accounts)]


def payments(accounts: int, seconds: float) -> Iterator[list[Any]]:
    """Yield random transfers for this long."""
    end_s, draw = time.monotonic() + seconds, random.random
    while time.monotonic() < end_s:
        amount = 10**12 if draw() < REFUSED_SHARE else 1
        yield ["pay", str(int(draw() * accounts)), str(int(draw() * accounts)), amount]


class Embedded:
    """A RowMachine that raises Refused, or a JsonMachine that returns False, since it cannot afford that."""

    async def start(self, system: str, directory: str, number: int, addresses: list[str]) -> None:
        import raft

        def transfer_or_refuse(rows: raft.Rows, command: list[Any]) -> None:
            if not transfer(rows, command):
                raise raft.Refused("not enough money")

        self._refused = raft.Refused
        self.machine: Any = (
            raft.RowMachine(transfer_or_refuse) if system == "rows" else raft.JsonMachine(transfer, {})
        )
        config = raft.NodeConfig(data_dir=directory, node_id=number, members=raft.members_at(*addresses))
        self.node = await raft.Node.start(config, self.machine)

    async def leads(self) -> bool:
        return self.node.leader == self.node.node_id

    async def prepare(self, in_flight: int) -> None:
        pass

    async def fill(self, accounts: int) -> None:
        for command in openings(accounts):
            await self.node.propose(command, timeout_s=60)

    async def pay(self, accounts: int, in_flight: int, seconds: float) -> int:
        commands, count = payments(accounts, seconds), 0

        async def caller() -> None:
            nonlocal count
            for command in commands:
                count += 1
                try:  # noqa: SIM105 - `suppress` would be a measurable part of the cost
                    await self.node.propose(command, timeout_s=60)
                except self._refused:
                    pass

        await asyncio.gather(*(caller() for _ in range(in_flight)))
        return count

    async def total(self) -> int:
        await self.node.read_barrier(timeout_s=60)
        return sum(account["balance"] for account in self.machine.state.values())


class PySyncObj:
    """Its callers are callbacks in its own thread. It never syncs, and here it never compacts its journal."""

    async def start(self, system: str, directory: str, number: int, addresses: list[str]) -> None:
        import pysyncobj  # type: ignore[import-not-found]

        self._accounts = accounts = dict[str, Any]()

        class Ledger(pysyncobj.SyncObj):  # type: ignore[misc]
            @pysyncobj.replicated  # type: ignore[untyped-decorator]
            def submit(self, command: list[Any]) -> bool:
                return transfer(accounts, command)

        logging.disable()
        self._config = pysyncobj.SyncObjConf(
            journalFile=f"{directory}.journal",
            logCompactionMinEntries=10**9,
            logCompactionMinTime=10**6,
            raftMinTimeout=2,
            raftMaxTimeout=4,
            connectionTimeout=30,
            connectionRetryTime=0.2,
            sendBufferSize=1 << 20,
            recvBufferSize=1 << 20,
            appendEntriesUseBatch=False,
        )
        own = addresses.pop(number - 1)
        self._ledger = Ledger(own, addresses, self._config)

    async def leads(self) -> bool:
        return bool(self._ledger._isLeader())

    async def prepare(self, in_flight: int) -> None:
        """Choose its fastest settings: it sends a single command at once, and many in one batch a period."""
        self._config.appendEntriesUseBatch = in_flight > 1
        periods_s = (0.001, 0.001) if in_flight > 1 else (0.05, 0.1)
        self._config.autoTickPeriod, self._config.appendEntriesPeriod = periods_s

    async def fill(self, accounts: int) -> None:
        for command in openings(accounts):
            self._ledger.submit(command, sync=True, timeout=60)

    async def pay(self, accounts: int, in_flight: int, seconds: float) -> int:
        commands, errors, finished = payments(accounts, seconds), [], threading.Semaphore(0)

        def call_again(_: object, error: int) -> None:
            errors.append(error)
            if command := next(commands, None):
                self._ledger.submit(command, callback=call_again)
            else:
                finished.release()

        for command in [next(commands) for _ in range(in_flight)]:
            self._ledger.submit(command, callback=call_again)
        for _ in range(in_flight):
            finished.acquire()
        return errors.count(0)

    async def total(self) -> int:
        self._ledger.submit([], sync=True, timeout=60)
        return sum(account["balance"] for account in self._accounts.values())


def peak_mib() -> float:
    """Return the peak resident memory. That of `getrusage` would include the parent's."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text("utf-8"))[0]) / 1024


async def serve(system: str, directory: str, number: str, *addresses: str) -> None:
    member = PySyncObj() if system == "pysyncobj" else Embedded()
    await member.start(system, directory, int(number), list(addresses))
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        if name == "usage":
            answer = time.process_time(), peak_mib()
        else:
            answer = await getattr(member, name)(*arguments)
        print(json.dumps(answer), flush=True)
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
