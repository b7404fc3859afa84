"""Moves money between banks through three nodes, while all of them are killed, paused and cut off.

The banks are processes with databases of their own that use `quorumlog`. Clients start sagas, TCCs and
messages with that library, and also sagas with plain requests, as a client of DTM would. Some reserve the
money before they begin, some leave a message in the outbox of the bank, and some ask the bank to run a
workflow. Where all databases can prepare transactions, there is also XA. Once each of these models has
succeeded, nodes are killed, paused and cut off from the others. Banks are killed and paused, and their
database servers are killed. Banks also fail, answer late, twice or never, and send garbage or incomplete
answers.

Then all faults stop, and all transactions must finish without help. No money may be missing. Each effect
must have occurred once or not at all, depending on the result of its transaction, and each timeline must
be complete. No message, no reservation and no prepared transaction may be left.

    python -m tests.soak.bank                      half an hour, with SQLite
    python -m tests.soak.bank --minutes 1 --seed 7
    python -m tests.soak.bank --grpc               with participants and initiators on plain grpcio
    python -m tests.soak.bank --databases postgres,mariadb
    python -m tests.soak.bank --databases mysql,mysql    after tests/install-servers
    python -m tests.soak.bank --store etcd               after tests/install-servers

With `--store etcd`, the nodes are three processes of `quorumlog coordinator` on three members of etcd. Both
are killed and paused, independently of each other, and etcd compacts its history every few seconds. The
etcd is the program in QUORUMLOG_TEST_ETCD, or else 3.7, or without Go Debian's. That of the other tests,
3.5.1, would not do: it can lose a committed write when it is killed.

The seed decides the actions, and the machine their timing. If a check fails, the exit status is 1 and all
files are kept.
"""

import argparse
import asyncio
import json
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from itertools import count
from pathlib import Path
from typing import Any

import aiohttp

from quorumlog import (
    Coordinator,
    OutcomeUnknown,
    Refused,
    RolledBack,
    Tcc,
    TransactionError,
    Unavailable,
    Xa,
    outbox,
    reservations,
)
from quorumlog.initiator import TOKEN_VARIABLE
from tests.coordinator.bank import audit, ledger, transfers
from tests.coordinator.bank.audit import Entry, Order, Report
from tests.coordinator.bank.ledger import Effect
from tests.coordinator.bank.transfers import Step
from tests.soak.bank_over_grpc import METHOD, Initiators
from tests.soak.bank_service import ACCOUNTS, RESERVE, SQLITE, TRANSFER, create_tables, opener, sent
from tests.soak.common import MB, Memory, parser_of, run, say
from tests.support.cluster.cluster import ETCD_VARIABLE, ClusterError, LocalCluster, wait_until
from tests.support.cluster.coordinators import Coordinators, CoordinatorsOnEtcd, authorization
from tests.support.cluster.faults import cut_off, kill, pause
from tests.support.cluster.links import FAULT_INJECTION
from tests.support.ports import free_port
from tests.support.servers import KINDS
from tests.support.servers.process import INSTALLED, find

INITIATORS = 12
REPORT_S = 10.0
PROBLEMS_SHOWN = 20
QUICK_REPLAY = ("--state-flush-bytes", str(MB))
"""Nodes are killed often in this run, so they must start quickly."""
QUICK_COMPACTION = ("--auto-compaction-retention", "5s", "--snapshot-count", "5000")
"""For etcd. A coordinator that was paused may then find that the changes it has missed are gone."""
ETCD = Path(os.environ.get(ETCD_VARIABLE) or find("etcd-3.7") or f"{INSTALLED}/bin/etcd")
QUICK: dict[str, Any] = {"timeout_to_fail_s": 10, "request_timeout_s": 3, "retry_interval_s": 1}
RECOVERY_S_MAX = 120.0
FINISH_S_MAX = 600.0
"""The time limit after the last fault. The pauses between retries grow to five minutes."""


class Bank:
    """The service of one bank, and its database."""

    def __init__(
        self,
        cluster: Coordinators,
        directory: Path,
        number: int,
        kind: str,
        misbehaves_until: float,
        *,
        serves_grpc: bool,
    ) -> None:
        self.server = None if kind == SQLITE else KINDS[kind]()
        place = str(self.server.directory if self.server else directory / f"bank{number}.db")
        self.connect = opener(kind, place)
        create_tables(self.connect)  # not in the service, whose database may be killed while it starts
        port, grpc_port = free_port(), free_port()
        self.method = f"127.0.0.1:{grpc_port}{METHOD}"
        self.url = f"http://127.0.0.1:{port}/"
        self._cluster = cluster
        self._log = directory / f"bank{number}.log"
        arguments = (kind, place, str(port), ",".join(cluster.urls), str(misbehaves_until))
        token = f"{TOKEN_VARIABLE}={os.environ.get(TOKEN_VARIABLE, '')}"  # `spawn` drops our variables
        self._command = ["/usr/bin/env", token, sys.executable, "-m", "tests.soak.bank_service", *arguments]
        self._command += ["--grpc-port", str(grpc_port)] * serves_grpc
        self.start()

    def start(self) -> None:
        self.process = self._cluster.spawn(self._command, self._log)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def left(self) -> list[Any]:
        """Return the messages, reservations and prepared transactions that have not ended."""
        reservations.return_expired(self.connect)
        with closing(self.connect()) as connection:
            messages = ledger.select(connection, "SELECT id, state FROM quorumlog_outbox WHERE is_open = 1")
            reserved = ledger.select(connection, "SELECT gid, amount FROM quorumlog_reservations")
        return [*messages, *reserved, *(self.server.prepared() if self.server else ())]


class Load:
    """Starts transactions on all nodes, and records the answers."""

    def __init__(self, coordinators: list[str], banks: list[Bank], seed: int, *, uses_grpc: bool) -> None:
        self._coordinators = coordinators
        self._random = random.Random(seed)
        self.orders: dict[str, Order] = {}
        self._banks = {bank.url: bank for bank in banks}
        self._initiators: dict[str, Callable[[Coordinator, str], Awaitable[None]]] = {
            "saga": self._saga,
            "plain saga": self._plain_saga,
            "TCC": self._tcc,
            "message": self._message,
            "reservation": self._reservation,
            "workflow": self._workflow,
            **({"XA": self._xa} if all(bank.server for bank in banks) else {}),
        }
        if uses_grpc:
            self._initiators = Initiators(coordinators, banks, self._random, self.orders).by_model()
        self.successes = dict.fromkeys([*self._initiators, "outbox"], 0)
        """How often a client was told of success, by model."""
        self._numbers = count(1)
        self.ends: Counter[str] = Counter()
        """The results that clients were told."""
        self.is_over = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(INITIATORS):
                tasks.create_task(self._initiate())
            tasks.create_task(self._write_messages())

    async def has_shown_every_model(self) -> bool:
        return all(self.successes.values())

    async def _initiate(self) -> None:
        urls = self._random.sample(self._coordinators, len(self._coordinators))
        async with Coordinator(",".join(urls), timeout_s=15) as coordinator:
            while not self.is_over:
                gid, model = f"t{next(self._numbers):06}", self._random.choice([*self._initiators])
                patience_s = self._random.choice((0.2, 2, 60, 60, 60))  # Then the client is gone.
                try:
                    async with asyncio.timeout(patience_s):
                        await self._initiators[model](coordinator, gid)
                except RolledBack, Refused:
                    self.orders[gid].promised = "failed"
                except OutcomeUnknown, Unavailable, TimeoutError:
                    pass
                else:
                    self.orders[gid].promised = "succeed"
                    self.successes[model] += 1
                self.ends[self.orders[gid].promised] += 1

    async def _saga(self, coordinator: Coordinator, gid: str) -> None:
        saga = transfers.saga(self._random, gid, list(self._banks))
        self.orders[gid] = Order(transfers.moves(saga.to_wire()))
        await coordinator.run(saga)

    async def _plain_saga(self, _: Coordinator, gid: str) -> None:
        """Send a saga as a client of DTM would, which knows only one node."""
        wire = transfers.saga(self._random, gid, list(self._banks)).to_wire() | {"wait_result": True}
        self.orders[gid] = Order(transfers.moves(wire))
        await _post(gid, f"{self._random.choice(self._coordinators)}/api/dtmsvr/submit", wire)

    async def _workflow(self, _: Coordinator, gid: str) -> None:
        """The payer's bank is the worker, so killing that bank interrupts the workflow."""
        payer, receivers = transfers.transfer(self._random, list(self._banks))
        self.orders[gid] = Order({f"{n + 1:02}": 1 for n in range(len(payer.moves) + len(receivers))})
        await _post(gid, f"{payer.url.rstrip('/')}{TRANSFER}?gid={gid}", [payer.moves, receivers])

    async def _tcc(self, coordinator: Coordinator, gid: str) -> None:
        tcc, steps = transfers.tcc(self._random, gid, list(self._banks))
        self.orders[gid] = Order({f"{n:02}": len(step.moves) for n, step in enumerate(steps, 1)})
        async with coordinator.tcc(tcc) as tries:
            for url, moves in steps:
                await tries.call(url, url, url, moves)

    async def _message(self, coordinator: Coordinator, gid: str) -> None:
        message, payer = transfers.message(self._random, gid, list(self._banks))
        self.orders[gid] = Order({"00": 1, **transfers.moves(message.to_wire())})
        work = ledger.work(Effect(gid, "00", "msg", 0), payer.moves[0])
        try:
            await coordinator.send(message, self._banks[payer.url].connect, work)
        except TransactionError, Refused:
            raise
        except Exception as error:
            raise OutcomeUnknown(gid, "the database of the payer is down") from error

    async def _reservation(self, coordinator: Coordinator, gid: str) -> None:
        """Reserve the money before the transaction, or only in it. The payer is a participant without code,
        so it notes no effects."""
        payer, receivers = transfers.transfer(self._random, list(self._banks), parts=1)
        [(account, amount)] = payer.moves
        url = payer.url.rstrip("/") + RESERVE
        payload = {"key": account, "amount": -amount, "reservation": gid}
        self.orders[gid] = Order({f"{n:02}": 1 for n in range(2, len(receivers) + 2)})
        if self._random.random() < 0.5:
            with suppress(aiohttp.ClientError):
                async with aiohttp.request("POST", url, params={"op": "reserve"}, json=payload):
                    pass
        async with coordinator.tcc(Tcc(gid=gid, **QUICK)) as tries:
            await tries.call(url, payload=payload)
            for step in receivers:
                await tries.call(step.url, payload=step.moves)

    async def _xa(self, coordinator: Coordinator, gid: str) -> None:
        """Two banks prepare their parts, always in the same order, so that they seldom wait for each
        other."""
        amount = self._random.randint(1, 30)
        urls = self._random.sample(list(self._banks), 2)
        steps = zip(urls, (amount, -amount), strict=True)
        self.orders[gid] = Order({"01": 1, "02": 1})
        async with coordinator.xa(Xa(gid=gid, **QUICK)) as branches:
            for url, change in sorted(steps):
                await branches.call(url, [(self._random.randrange(ACCOUNTS), change)])

    async def _write_messages(self) -> None:
        """Pay, and leave a message for the receiver in the same transaction. This needs no coordinator."""
        while not self.is_over:
            payer, receivers = transfers.transfer(self._random, list(self._banks), parts=1)
            with suppress(Exception):  # too little money, or the database is down
                await asyncio.to_thread(self._write_message, payer, receivers)
            await asyncio.sleep(0.1)

    def _write_message(self, payer: Step, receivers: list[Step]) -> None:
        with closing(self._banks[payer.url].connect()) as connection, closing(connection.cursor()) as cursor:
            gids = []
            for step in receivers:
                [(_, amount)] = step.moves
                gids.append(outbox.add(cursor, step.url, step.moves))
                self.orders[gids[-1]] = Order({"00": 1, "01": 1})
                pay = payer.moves[0][0], -amount
                ledger.work(Effect(gids[-1], "00", "msg", 0), pay)(cursor)
            connection.commit()
            for gid in gids:
                self.orders[gid].promised = "succeed"
            self.successes["outbox"] += len(gids)


async def _post(gid: str, url: str, body: Any) -> None:
    """Ask for a transaction with a plain request. Raises RolledBack or OutcomeUnknown."""
    try:
        async with aiohttp.request("POST", url, json=body, headers=authorization()) as response:
            status, text = response.status, await response.text()
    except aiohttp.ClientError as error:
        raise OutcomeUnknown(gid, str(error)) from error
    if status == 409:
        raise RolledBack(gid, text)
    if status != 200:
        raise OutcomeUnknown(gid, text)


class Faults:
    """Injects faults into nodes and banks, one of each at a time, and now and then into all nodes at
    once."""

    def __init__(self, cluster: Coordinators, banks: list[Bank], seed: int) -> None:
        self._clusters: dict[str, LocalCluster] = {"nodes": cluster}
        self._kinds: tuple[Any, ...] = (kill, kill, pause, cut_off, None)
        if isinstance(cluster, CoordinatorsOnEtcd):
            self._clusters["members of etcd"] = cluster.etcd
            self._kinds = (kill, kill, pause, pause, None)
        self._banks = banks
        self._random = random.Random(seed)
        self.count = 0
        self.kills: Counter[str] = Counter()
        """The number of killed nodes, banks and database servers."""

    async def run(self, seconds: float) -> None:
        """Inject faults for this time, and return when all processes work again."""
        end_s = time.monotonic() + seconds
        for name in self._clusters:
            self._kill_all(name)  # so that even the shortest run kills every process
        await self._kill_all_banks()
        self.count += len(self._clusters) + 1
        await asyncio.gather(
            *(self._strike(name, end_s) for name in self._clusters), self._strike_banks(end_s)
        )

    async def _strike(self, name: str, end_s: float) -> None:
        cluster = self._clusters[name]
        while time.monotonic() < end_s:
            await asyncio.sleep(self._random.uniform(1, 8))
            fault = self._random.choice(self._kinds)
            if fault is None:
                self._kill_all(name)
            else:
                await fault(cluster, self._random.choice(cluster.running()), self._while_s())
                self.kills[name] += fault is kill
            self.count += 1
            if self._random.random() < 0.8:  # otherwise, the next fault comes while they recover
                await cluster.wait_healthy(timeout_s=RECOVERY_S_MAX)

    async def _strike_banks(self, end_s: float) -> None:
        faults = [self._kill_bank, self._pause_bank]
        if any(bank.server for bank in self._banks):
            faults += [self._kill_database, self._kill_all_banks]
        while time.monotonic() < end_s:
            await asyncio.sleep(self._random.uniform(1, 8))
            await self._random.choice(faults)()
            self.count += 1

    def _while_s(self) -> float:
        return self._random.choice((0.1, 2, 8))

    async def _pass(self) -> None:
        await asyncio.sleep(self._while_s())

    def _kill_all(self, name: str) -> None:
        cluster = self._clusters[name]
        indices = cluster.running()
        cluster.kill(*indices)
        cluster.start(*indices)
        self.kills[name] += len(indices)

    async def _kill_bank(self) -> None:
        bank = self._random.choice(self._banks)
        bank.kill()
        self.kills["banks"] += 1
        await self._pass()
        bank.start()

    async def _kill_database(self) -> None:
        server = self._random.choice([bank.server for bank in self._banks if bank.server])
        server.kill()
        self.kills["databases"] += 1
        await self._pass()
        await asyncio.to_thread(server.start)

    async def _kill_all_banks(self) -> None:
        """Kill all services and all databases."""
        servers = [bank.server for bank in self._banks if bank.server]
        for one in (*self._banks, *servers):
            one.kill()
        self.kills.update(banks=len(self._banks), databases=len(servers))
        for server in servers:
            await asyncio.to_thread(server.start)
        for bank in self._banks:
            bank.start()

    async def _pause_bank(self) -> None:
        process = self._random.choice(self._banks).process
        process.send_signal(signal.SIGSTOP)
        await self._pass()
        process.send_signal(signal.SIGCONT)


async def exported(coordinator: str) -> dict[str, Report]:
    """Return all transactions that a node exports."""
    outcomes = {}
    async with aiohttp.request(
        "GET", f"{coordinator}/v1/export", read_bufsize=4 * MB, headers=authorization()
    ) as response:
        response.raise_for_status()
        async for line in response.content:
            found = json.loads(line)
            outcomes[found["gid"]] = Report(
                found["type"],
                found["status"],
                found["attempts"],
                {
                    (call["branch"], call["op"]): call["attempts"]
                    for call in found["calls"]
                    if call["attempts"]
                },
                [Entry(entry["number"], entry["branch"], entry["op"]) for entry in found["timeline"]],
            )
    return outcomes


def _audit(orders: dict[str, Order], outcomes: dict[str, Report], banks: list[Bank]) -> Iterator[str]:
    effects: Counter[Effect] = Counter()
    with ExitStack() as stack:
        databases = [stack.enter_context(closing(bank.connect())) for bank in banks]
        for database in databases:
            effects += ledger.effects(database)
            for gid, state in ledger.select(database, "SELECT id, state FROM quorumlog_outbox"):
                outcomes[gid] = Report("msg", "succeed" if state == "sent" else state, 0, {}, [])
        yield from audit.check(orders, outcomes, effects)
        # A request is sent again if a reused connection breaks at once, so each counts only once.
        yield from audit.check_calls({call for database in databases for call in sent(database)})
        if missing := ledger.missing(databases):
            yield f"{missing} is missing in the accounts"


async def _wait_for_end(bank: Bank) -> None:
    """Wait until nothing is left in the bank that has not ended."""

    async def is_over() -> bool:
        return not await asyncio.to_thread(bank.left)

    try:
        await wait_until(is_over, "nothing is left open", FINISH_S_MAX, poll_s=1.0)
    except ClusterError as error:
        raise AssertionError(f"left in {bank.url}: {bank.left()[:PROBLEMS_SHOWN]}") from error


@asynccontextmanager
async def _reports(load: Load, faults: Faults) -> AsyncIterator[None]:
    """Report the progress from time to time."""
    began_s = time.monotonic()

    async def report() -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            ends = ", ".join(f"{ended} {count}" for ended, count in sorted(load.ends.items()))
            say(f"{time.monotonic() - began_s:5.0f} s: {faults.count} faults; initiators were told: {ends}")

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()


def _nodes(store: str, directory: Path) -> Coordinators:
    if store == "etcd":
        etcd = LocalCluster(directory / "etcd", kind="etcd", extra_args=QUICK_COMPACTION)
        return CoordinatorsOnEtcd(directory / "nodes", etcd)
    return Coordinators(directory / "nodes", extra_args=[*FAULT_INJECTION, *QUICK_REPLAY])


def _logged(cluster: Coordinators, text: str) -> int:
    """Return how often the nodes have logged a text."""
    return sum(member.log_path.read_text(errors="replace").count(text) for member in cluster.members)


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    seconds, seed = arguments.minutes * 60, arguments.seed
    with ExitStack() as stack:
        cluster = stack.enter_context(_nodes(arguments.store, directory))
        if isinstance(cluster, CoordinatorsOnEtcd):
            cluster.etcd.start()
        cluster.start()
        banks = []
        for number, kind in enumerate(arguments.databases):
            bank = Bank(cluster, directory, number, kind, time.time() + seconds, serves_grpc=arguments.grpc)
            banks.append(bank)
            stack.callback(bank.kill)
            if bank.server:
                say(f"bank {number} has its data in {bank.server.directory}")
                stack.callback(bank.server.kill)
        await cluster.wait_healthy()
        memory = [Memory.of(member).total for member in cluster.members]
        load = Load(cluster.urls, banks, seed, uses_grpc=arguments.grpc)
        faults = Faults(cluster, banks, seed)
        async with _reports(load, faults), asyncio.TaskGroup() as tasks:
            tasks.create_task(load.run())
            await wait_until(
                load.has_shown_every_model, "every model has succeeded", RECOVERY_S_MAX, poll_s=1.0
            )
            await faults.run(seconds)
            load.is_over = True
        say("no more faults: everything has to finish")
        finished_s = await cluster.finish(FINISH_S_MAX)
        for bank in banks:
            await _wait_for_end(bank)
        problems = list(_audit(load.orders, await exported(cluster.urls[seed % len(cluster.urls)]), banks))
        for problem in problems[:PROBLEMS_SHOWN]:
            say(problem)
        assert not problems, f"{len(problems)} things are wrong after seed {seed}"
        for bank in banks:
            if bank.server:
                bank.server.stop()
        return {
            "seed": seed,
            "transactions": len(load.orders),
            "initiators were told: it succeeded": load.ends["succeed"],
            "initiators were told: it was rolled back": load.ends["failed"],
            "successes by model": load.successes,
            "faults": faults.count,
            "killed": dict(faults.kills),
            "executors fenced": _logged(cluster, "after missed heartbeats"),
            "reloads after a compaction of etcd": _logged(cluster, "loading the records from etcd again"),
            "internal errors": _logged(cluster, "Traceback"),
            "s until all were finished": round(finished_s, 1),
            "MB of each node at the start": [round(size / MB) for size in memory],
            "MB of each node at the end": [round(Memory.of(one).total / MB) for one in cluster.members],
        }


def main() -> int:
    parser = parser_of("bank", __doc__)
    parser.add_argument(
        "--minutes", type=float, default=30.0, help="the time with faults (default: %(default)s)"
    )
    parser.add_argument("--seed", type=int, default=1, help="(default: %(default)s)")
    parser.add_argument(
        "--databases",
        type=lambda text: text.split(","),
        default=[SQLITE] * 3,
        help=f"that of each bank: {', '.join((SQLITE, *KINDS))} (default: three times {SQLITE})",
    )
    parser.add_argument(
        "--store", choices=("quorumlog", "etcd"), default="quorumlog", help="(default: %(default)s)"
    )
    parser.add_argument("--grpc", action="store_true", help="begin transactions over gRPC, with gRPC steps")
    arguments = parser.parse_args()
    for kind in arguments.databases:
        if kind != SQLITE and (kind not in KINDS or KINDS[kind].program is None):
            parser.error(f"{kind} is unknown or not installed")
    if arguments.store == "etcd":
        if not ETCD.exists():
            parser.error(f"{ETCD} does not exist: run tests/install-servers, or set {ETCD_VARIABLE}")
        os.environ[ETCD_VARIABLE] = str(ETCD)
    return run(arguments, "bank", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
