"""Initiators of sagas, TCC and XA transactions, and messages. They retry at other members, and may give up.

transaction_rules.py judges each transaction when its initiator is told that it has ended, and at the end.
"""

import asyncio
import math
from contextlib import suppress
from functools import partial

from coordinator.clocks.clock import EXTRAPOLATION_MS_MAX, LEAD_MS_MAX
from quorumlog import (
    AlreadyCommitted,
    Coordinator,
    Message,
    OutcomeUnknown,
    PolicyUnmet,
    Refused,
    RolledBack,
    Saga,
    Tcc,
    Unavailable,
    Xa,
)
from tests.cluster_simulator.clients.transaction_rules import Transaction, problems
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.health import ANY_MEMBER
from tests.cluster_simulator.world.loop import now_s
from tests.cluster_simulator.world.participant import Participant

ATTEMPTS = 3
REQUEST_S_MAX = 5
CLOCK_ERROR_S = 2 * LEAD_MS_MAX / 1000


class Transactions:
    def __init__(self, cluster):
        self._cluster, self._random = cluster, cluster.random_for("transactions")
        self._participant = Participant(cluster.world)
        self._begun, self._initiators, self._statuses = [], [], {}

    def plain_saga(self):
        """Return a new saga of two steps that succeed at once."""
        return self._saga(self._new("saga", 2), ("done", "done"))

    async def keep_beginning(self, kind):
        random, prepare = self._random, {"saga": self._saga_attempt, "msg": self._message_attempt}
        while True:
            await asyncio.sleep(random.uniform(0, 0.6 + 4 * self._cluster.settings.rest_s))
            timeouts_s = self._cluster.settings.deadlines_s + (math.inf,) * (kind == "saga")
            transaction = self._new(kind, random.choice((1, 2, 2, 3)), random.choice(timeouts_s))
            attempt = prepare.get(kind, self._block_attempt)(transaction)
            # Without waiting for it, so that many meet at a member that is in trouble.
            self._initiators.append(self._cluster.spawn_client(self._initiate(transaction, attempt)))

    async def _initiate(self, transaction, attempt):
        with suppress(TimeoutError):
            async with asyncio.timeout(self._random.uniform(0, 0.4) if self._random.random() < 0.2 else None):
                await self._retry(transaction, attempt)

    def _new(self, kind, steps, timeout_s=math.inf):
        branches = [f"{number + 1:02}" for number in range(steps)]
        gid, is_calm = f"{kind}-{len(self._begun)}", self._cluster.health.is_calm()
        error_s = CLOCK_ERROR_S + EXTRAPOLATION_MS_MAX / 1000 * (not is_calm)
        self._begun.append(Transaction(gid, kind, branches, now_s(), timeout_s, error_s))
        return self._begun[-1]

    def _url(self, *paths):
        return f"{self._participant.url}/{self._random.choice(paths or ('done', 'done', 'slow'))}"

    @staticmethod
    def _options(transaction):
        timeout = {"timeout_to_fail_s": transaction.timeout_s} if transaction.timeout_s < math.inf else {}
        return {"gid": transaction.gid, "retry_interval_s": 1, **timeout}

    def _saga(self, transaction, paths):
        saga = Saga(**self._options(transaction))
        for branch, path in zip(transaction.branches, paths, strict=True):
            saga.step(self._url(path), compensate=self._url(), payload=transaction.payload(branch))
        return saga

    def _saga_attempt(self, transaction):
        paths = ["done", "slow", "slow"] * 2 + ["refused"] + ["ongoing"] * (transaction.timeout_s < math.inf)
        paths = self._random.choices(paths, k=len(transaction.branches))
        saga = self._saga(transaction, paths)
        waits = self._random.random() < 0.2

        async def attempt(coordinator):
            await coordinator.submit(saga)
            transaction.statuses -= {None}
            if paths[0] == "ongoing":
                self._cluster.world.spawn(self._expect_rollback(transaction))
            if waits:
                with suppress(OutcomeUnknown, Unavailable):  # a participant may be slow
                    await coordinator.run(saga)
                    self._judge(transaction, "succeed")

        return attempt

    async def _expect_rollback(self, transaction):
        cluster = self._cluster
        await asyncio.sleep(transaction.timeout_s + CLOCK_ERROR_S + 8 * cluster.settings.round_trip_s)
        cluster.counts["deadlines awaited"] += 1
        if all(call.op == "action" for call in self._participant.calls[transaction.gid]):
            cluster.health.judge(
                f"{transaction.gid} outlives its deadline", transaction.began_s, [ANY_MEMBER]
            )

    def _block_attempt(self, transaction):
        urls = [(self._url(*["done"] * 6, "slow", "refused"), self._url()) for _ in transaction.branches]
        description = {"tcc": Tcc, "xa": Xa}[transaction.kind](**self._options(transaction))

        async def call(coordinator, block, branch, first_url, second_url):
            if transaction.kind == "tcc":
                return await block.call(first_url, second_url, second_url, transaction.payload(branch))
            # A real participant would register its branch itself.
            ids = {"gid": transaction.gid, "trans_type": "xa", "branch_id": branch}
            await coordinator.register(ids | {"url": second_url})
            return await block.call(first_url, transaction.payload(branch))

        async def attempt(coordinator):
            async with getattr(coordinator, transaction.kind)(description) as block:
                try:
                    for branch, each in zip(transaction.branches, urls, strict=True):
                        await call(coordinator, block, branch, *each)
                except BaseException as error:
                    transaction.is_given_up |= not isinstance(error, RolledBack)
                    raise
                transaction.decided_s = min(transaction.decided_s, now_s())
            transaction.statuses &= {"succeed"}

        return attempt

    def _message_attempt(self, transaction):
        message = Message(check_back=self._url("check"), **self._options(transaction))
        for branch in transaction.branches:
            message.step(self._url(), payload=transaction.payload(branch))

        def work(commits, cursor):
            if not commits:
                raise Refused("out of stock")
            assert transaction.decided_s == math.inf, f"the work of {transaction.gid} has run twice"
            transaction.decided_s = now_s()

        async def attempt(coordinator):
            work_once = partial(work, self._random.random() < 0.85)
            await coordinator.send(message, self._participant.connect, work_once)
            transaction.statuses &= {"succeed"}

        return attempt

    async def _retry(self, transaction, attempt):
        cluster, may_be_stored = self._cluster, transaction.kind != "saga"
        for _ in range(ATTEMPTS):
            machine, began_s = cluster.pick(random=self._random), now_s()
            try:
                # With several URLs, the library would check their health in threads.
                async with Coordinator(
                    machine.coordinator_url, token=machine.token, timeout_s=REQUEST_S_MAX
                ) as coordinator:
                    return await attempt(coordinator)
            except AlreadyCommitted:
                transaction.statuses &= {"succeed"}
            except (RolledBack, Refused) as error:
                transaction.statuses &= {"failed"}
                transaction.told_of_rollback_s = now_s()
                if type(error) is RolledBack:
                    self._judge(transaction, "failed")
            except (OutcomeUnknown, Unavailable) as error:
                may_be_stored |= isinstance(error, OutcomeUnknown)
                if isinstance(error, PolicyUnmet):
                    transaction.statuses -= {None}
                cluster.health.judge(f"{machine.name} has failed {error}", began_s, [machine])
                continue
            return None
        if not may_be_stored:
            transaction.statuses &= {None}

    def _judge(self, transaction, status):
        calls = self._participant.calls[transaction.gid]
        for problem in problems(transaction, status, calls):
            listed = "; ".join(map(str, calls))
            raise AssertionError(f"{transaction.gid} has the status {status}, but {problem}. Calls: {listed}")
        transaction.statuses = {status}

    async def wait_until_ended(self, machines):
        """Wait until `machines` report that all transactions that have begun so far have ended."""
        begun = [*self._begun]

        async def ask():
            open_ids = [each.gid for each in begun if not self._statuses.get(each.gid)]
            machine = self._cluster.pick(machines)
            async with Coordinator(machine.coordinator_url, token=machine.token) as coordinator:
                found = await asyncio.gather(*map(coordinator.find, open_ids))
            for gid, each in zip(open_ids, found, strict=True):
                if each and each.status in ("succeed", "failed"):
                    self._statuses[gid] = each.status
            for gid, each in zip(open_ids, found, strict=True):
                assert not each or gid in self._statuses, f"{gid} is {each.status}"

        await eventually(ask, "all transactions end", (AssertionError, OutcomeUnknown, Unavailable))

    async def check(self):
        await asyncio.gather(*self._initiators)
        await self.wait_until_ended(await self._cluster.voters())
        for transaction in self._begun:
            self._judge(transaction, status := self._statuses.get(transaction.gid))
            self._cluster.counts[f"{transaction.kind}: {status or 'not stored'}"] += 1
