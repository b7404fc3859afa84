"""Runs one seed: transactions and faults for a minute, then no faults until all is finished, then the
audit. After that, a backup from the middle of the run is restored, and the orders are delivered again."""

import asyncio
import json
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

from coordinator.api.bodies import read_transaction
from coordinator.api.fields import Fields
from coordinator.coordinator import Coordinator
from coordinator.errors import Conflict, NotFound, Unavailable, Unreadable
from coordinator.participants.protocol import Request
from coordinator.storage import keys
from coordinator.transaction import Attempt, Branch, CallKey, Result, Status, Transaction
from quorumlog import Refused
from tests.coordinator.bank import audit, ledger, transfers
from tests.coordinator.bank.audit import Entry, Order, Report
from tests.coordinator.bank.cluster import Cluster, Node
from tests.coordinator.bank.failovers import Failovers
from tests.coordinator.bank.network import Network
from tests.support.virtual_loop import run_virtually

BANKS = 3
TRANSACTIONS = 20
FAULTS_S = 60.0
PEACE_S_MAX = 3600
"""A transaction that is not finished after this time is stuck. The backoff reaches five minutes."""
RUN_S_MAX = 2 * PEACE_S_MAX
"""Initiators retry forever, so a cluster that never answers them would otherwise never end the run."""
LAST_CALLS_S = 10
"""A call that an operator has skipped may still be in flight when its transaction has finished."""
ANSWER_S_MAX = 8.0
CONGESTION = 0.02
AFTER_RESTORE_S = 5.0
RESTORE_AHEAD_MS = 3 * 10**12
"""Barriers date their rows by the real clock, and the restore must come after those."""
INDEXES = (keys.MODEL, keys.STATUS, keys.LATE, keys.TAG, keys.ATTENTION)


class Simulation:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.network = Network(self.random, BANKS)
        self.banks = list(self.network.banks)
        self.cluster = Cluster(self.random, self.network)
        self.failovers = self.network.failovers = Failovers(seed, self.cluster)
        self.orders: dict[str, Order] = {}
        self.requests: dict[str, dict[str, Any]] = {}
        """The first request of each saga and TCC transaction."""
        self.may_leave_work: set[str] = set()
        """The transactions that lack a compensation, or of which an operator may have skipped a call."""

    async def run(self) -> list[str]:
        """Run the simulation, and return all errors."""
        async with self.cluster:
            self.cluster.congestion, self.network.is_disturbed = CONGESTION, True
            async with asyncio.TaskGroup() as tasks:
                for number in range(TRANSACTIONS):
                    tasks.create_task(self._initiate(f"t{number:02}", tasks))
                tasks.create_task(self._disturb())
            self.cluster.congestion, self.network.is_disturbed = 0.0, False
            self.cluster.elect()
            await self._peace()
            await asyncio.sleep(LAST_CALLS_S)
            await self.failovers.close()
            self.network.failovers = None
            problems = [problem async for problem in self._audit()]
        problems = problems or [f"after the restore, {problem}" for problem in await self._restore()]
        self.network.close()
        return problems

    # --- initiators -----------------------------------------------------------------------------------------

    async def _initiate(self, gid: str, tasks: asyncio.TaskGroup) -> None:
        await asyncio.sleep(self.random.uniform(0, FAULTS_S * 0.8))
        if self.random.random() < 0.2:
            tasks.create_task(self._hurry(gid))
        if self.random.random() < 0.2:
            self.failovers.unforgettable.add(gid)
            tasks.create_task(self._skip(gid))
        await self.random.choice((self._saga, self._tcc, self._message))(gid)

    async def _saga(self, gid: str) -> None:
        wire = self.requests[gid] = transfers.saga(
            self.random, gid, self.banks, may_leave_work=True
        ).to_wire()
        if transfers.FINAL in json.dumps(wire):
            self.may_leave_work.add(gid)
        order = self.orders[gid] = Order(transfers.moves(wire))
        if not await self._tell(lambda node: node.submit(_read(wire))):
            order.promised = "failed"  # it was rolled back before the initiator asked again
        elif self.random.random() < 0.2:
            await asyncio.sleep(self.random.uniform(0, 0.2))
            if await self._tell(lambda node: node.roll_back(gid, "somebody")):
                order.promised = "failed"

    async def _tcc(self, gid: str) -> None:
        tcc, steps = transfers.tcc(self.random, gid, self.banks)
        wire = self.requests[gid] = tcc.to_wire()
        order = self.orders[gid] = Order({f"{n:02}": len(step.moves) for n, step in enumerate(steps, 1)})
        if not await self._tell(lambda node: node.prepare(_read(wire))) or self._dies():
            return
        for branch_id, step in zip(order.moves, steps, strict=True):
            branch = Branch(branch_id, {"cancel": step.url, "confirm": step.url}, json.dumps(step.moves))
            if not await self._tell(lambda node, branch=branch: node.register(gid, "tcc", branch)):
                break
            if self._dies():
                return
            attempt = Request(step.url, gid, "tcc", branch_id, "try", branch.payload, {}, 8, 0, 1)
            if (await self.network.call(attempt)).result is not Result.DONE:
                break
        else:
            is_submitted = await self._tell(lambda node: node.submit(_read(wire)))
            order.promised = "succeed" if is_submitted else "failed"
            return
        await self._abort(gid, "tcc", "a try was refused")
        order.promised = "failed"

    async def _message(self, gid: str) -> None:
        message, payer = transfers.message(self.random, gid, self.banks)
        wire = message.to_wire()
        order = self.orders[gid] = Order({"00": len(payer.moves), **transfers.moves(wire)})
        if not await self._tell(lambda node: node.prepare(_read(wire))) or self._dies():
            return
        await asyncio.sleep(self.random.choice((0.1, 0.1, 5)))
        try:
            ledger.commit(self.network.banks[payer.url], gid, payer.moves)
        except Refused:
            order.promised = "failed"
            await self._abort(gid, "msg", "too little")
            return
        order.promised = "succeed"
        if not self._dies():
            assert await self._tell(lambda node: node.submit(_read(wire)))

    async def _hurry(self, gid: str) -> None:
        """Request the next attempt immediately, again and again, like an operator."""
        for _ in range(50):
            await asyncio.sleep(self.random.uniform(0, 0.2))
            with suppress(NotFound):
                if not await self._tell(lambda node: node.retry(gid, "somebody")):
                    return

    async def _skip(self, gid: str) -> None:
        """Skip a call of the transaction's rollback, if that takes a while, like an impatient operator."""
        for _ in range(30):
            await asyncio.sleep(self.random.uniform(0, 1))
            key = CallKey(f"{self.random.randint(1, 2):02}", self.random.choice(("compensate", "cancel")))
            with suppress(NotFound):
                self.may_leave_work.add(gid)
                await self._tell(lambda node, key=key: node.repair(gid, key, "skip", "somebody", "later"))

    def _dies(self) -> bool:
        return self.random.random() < 0.1

    async def _abort(self, gid: str, model: str, reason: str) -> None:
        if not await self._tell(lambda node: node.abort(gid, model, reason)):
            logging.getLogger(__name__).error("%s was never submitted, but cannot be aborted", gid)

    async def _tell(self, ask: Callable[[Coordinator], Awaitable[None]]) -> bool:
        """Retry a request at any node until the answer is clear. Return whether it was yes."""
        while True:
            node = self.cluster.any_node()
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    await ask(node.coordinator)
            except Conflict:
                return False
            except Unreadable as error:
                logging.getLogger(__name__).error("%s", error)  # which fails the run
                return False
            except TimeoutError, Unavailable:
                await asyncio.sleep(0.2)
            else:
                if self.random.random() < 0.9:
                    return True
                # otherwise the answer is lost, and the initiator asks again

    # --- faults ---------------------------------------------------------------------------------------------

    async def _disturb(self) -> None:
        faults = (self._kill, self._freeze, self._cut_off, self._mislead, self._set_clock, self._close_bank)
        faults += (self._stall_replica, self._freeze_before_write, self._freeze_before_write)
        now = asyncio.get_running_loop().time
        async with asyncio.TaskGroup() as tasks:
            while now() < FAULTS_S:
                await asyncio.sleep(self.random.expovariate(1 / 4))
                tasks.create_task(self._strike(self.random.choice(faults)))

    async def _strike(self, fault: Callable[[Node], Awaitable[None]]) -> None:
        """Inject a fault into a working node, if there is one. Elections follow at the beginning and the
        end."""
        healthy = [node for node in self.cluster.nodes.values() if node.is_healthy]
        if healthy:
            asyncio.get_running_loop().call_later(1.0, self.cluster.elect)
            await fault(self.random.choice(healthy))
            await asyncio.sleep(0.3)
            self.cluster.elect()

    async def _pass(self) -> None:
        await asyncio.sleep(self.random.choice((0.5, 3, 10)))

    async def _kill(self, node: Node) -> None:
        await node.stop()
        await self._pass()
        Node(self.cluster, node.name).launch()

    async def _freeze(self, node: Node) -> None:
        node.awake.clear()
        await self._pass()
        node.thaw()

    async def _freeze_before_write(self, node: Node) -> None:
        """Stall the node just before a write, and let it go on as soon as it has been fenced."""
        node.freezes = frozen = asyncio.get_running_loop().create_future()
        try:
            await asyncio.wait_for(frozen, 10)
        except TimeoutError:
            return
        self.cluster.registry_changed.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(self.cluster.registry_changed.wait(), 10)
        node.thaw()

    async def _cut_off(self, node: Node) -> None:
        node.is_cut_off = True
        await self._pass()
        node.is_cut_off = False
        node.recover()

    async def _stall_replica(self, node: Node) -> None:
        node.is_stale = True
        await self._pass()
        node.is_stale = False
        node.recover()

    async def _mislead(self, node: Node) -> None:
        """Let the node believe that it leads."""
        node.believes_to_lead = True

    async def _set_clock(self, node: Node) -> None:
        node.wall_clock_ahead_ms = self.random.randint(-10_000_000, 10_000_000)

    async def _close_bank(self, _: Node) -> None:
        bank = self.random.choice(self.banks)
        self.network.down.add(bank)
        await self._pass()
        self.network.down.discard(bank)

    # --- the end --------------------------------------------------------------------------------------------

    async def _peace(self) -> None:
        """Wait until all transactions are finished."""
        for _ in range(PEACE_S_MAX):
            is_over = not any(node.coordinator.state().unfinished for node in self.cluster.nodes.values())
            if is_over or self._spins():
                return
            await asyncio.sleep(1)

    def _spins(self) -> bool:
        """Whether executors repeatedly read and write transactions that they cannot change."""
        return self.cluster.reads > 5 * self.cluster.writes

    async def _audit(self) -> AsyncIterator[str]:
        coordinator = self.cluster.any_node().coordinator
        try:
            found = [transaction for gid in self.orders if (transaction := await coordinator.get(gid))]
        except Unreadable as error:
            yield str(error)
            return
        outcomes = {one.gid: _outcome(one, await coordinator.timeline(one.gid)) for one in found}
        round_robin = {one.gid for one in found if not one.options.concurrent}
        for problem in self._check_answers(found):
            yield problem
        for failed in (one for one in found if one.status is Status.FAILED and one.may_be_committed):
            if failed.gid not in self.may_leave_work:
                yield f"{failed.gid}: may_be_committed is true, although all its calls were compensated"
            self._compensate_by_hand(failed)
        for problem in (
            *audit.check(self.orders, outcomes, self._effects()),
            *audit.check_calls(self.network.calls),
            *audit.check_order(self.network.calls),
            *audit.check_steps(self.network.calls, self.network.done_at, round_robin),
            *audit.check_writes(self.cluster.log, self.cluster.unheard, set(self.network.calls)),
        ):
            yield problem
        if missing := ledger.missing(self.network.banks.values()):
            yield f"{missing} is missing in the accounts"
        if self._spins():
            yield f"there were {self.cluster.reads} reads and only {self.cluster.writes} writes"
        indexes = {key for transaction in found for key in keys.indexes(transaction)}
        for node in self.cluster.nodes.values():
            state = node.coordinator.state()
            if state.unfinished or state.attention:
                yield f"{node.name} still counts {state.unfinished} unfinished transactions"
            elif held := node.still_held():
                yield f"{node.name} has no transaction left, but still holds {held}"
            if wrong := indexes ^ {key for key in node.replica.items if key.startswith(INDEXES)}:
                yield f"indexes of {node.name} are wrong: {sorted(wrong)}"

    def _effects(self) -> Counter[ledger.Effect]:
        return sum(map(ledger.effects, self.network.banks.values()), Counter())

    def _check_answers(self, transactions: list[Transaction]) -> list[str]:
        undone = {one.gid: one.model for one in transactions if not one.may_be_committed}
        return [*audit.check_nothing_stands(undone, self._effects())]

    def _compensate_by_hand(self, failed: Transaction) -> None:
        op = "cancel" if failed.model == "tcc" else "compensate"
        for branch in (each for each in failed.branches if op in each.urls):
            bank = self.network.banks[
                (branch.urls[op] or branch.urls["action"]).removesuffix(transfers.FINAL)
            ]
            query = {"gid": failed.gid, "trans_type": failed.model, "branch_id": branch.branch_id, "op": op}
            ledger.carry_out(bank, query, json.loads(branch.payload))

    # --- the restore ----------------------------------------------------------------------------------------

    async def _restore(self) -> list[str]:
        """Restore a backup, and deliver the orders again. Many then need an operator. Of those that fail, the
        coordinator must not say that nothing stands if the original cluster has done any of their work."""
        log = self.cluster.log
        begun = [number for number, write in enumerate(log) if keys.FORMAT in write.puts]
        self.cluster = Cluster(self.random, self.network, log[: self.random.randint(begun[0] + 1, len(log))])
        async with self.cluster:
            for node in self.cluster.nodes.values():
                node.wall_clock_ahead_ms = RESTORE_AHEAD_MS
            for node in self.cluster.nodes.values():  # each is paused until it has caught up
                await node.coordinator.resume("somebody")
            await asyncio.gather(*map(self._deliver_again, self.requests))
            await asyncio.sleep(AFTER_RESTORE_S)
            coordinator = self.cluster.any_node().coordinator
            return self._check_answers([one for gid in self.orders if (one := await coordinator.get(gid))])

    async def _deliver_again(self, gid: str) -> None:
        """Repeat the first request of a transaction. A block gets no further, and a saga is soon given up."""
        wire = self.requests[gid]
        await asyncio.sleep(self.random.uniform(0, AFTER_RESTORE_S))
        if wire["trans_type"] == "tcc":
            await self._tell(lambda node: node.prepare(_read(wire)))
        else:
            await self._tell(lambda node: node.submit(_read(wire)))
            await asyncio.sleep(self.random.uniform(0, 0.2))
        await self._tell(lambda node: node.roll_back(gid, "somebody"))


def _read(wire: dict[str, Any]) -> Transaction:
    return read_transaction(Fields(wire, ""), lambda url: None)


def _outcome(transaction: Transaction, timeline: list[Attempt]) -> Report:
    return Report(
        transaction.model,
        transaction.status,
        transaction.attempts,
        {key: call.attempts for key, call in transaction.calls.items() if call.attempts},
        [Entry(attempt.number, attempt.branch_id, attempt.op) for attempt in timeline],
    )


def simulate(seed: int) -> list[str]:
    """Return all errors for this seed. They are always the same."""
    errors = _Errors(logging.ERROR)
    logger = logging.getLogger()
    logger.addHandler(errors)
    try:
        return run_virtually(_run(seed)) + errors.texts
    finally:
        logger.removeHandler(errors)


async def _run(seed: int) -> list[str]:
    running = asyncio.create_task(Simulation(seed).run())
    await asyncio.wait([running], timeout=RUN_S_MAX)
    return running.result() if running.done() else [f"the run has not ended after {RUN_S_MAX} s"]


class _Errors(logging.Handler):
    """Collects logged errors: bugs that the program has survived."""

    def __init__(self, level: int) -> None:
        super().__init__(level)
        self.texts: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.texts.append(self.format(record))
