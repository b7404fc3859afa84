"""Initiators of sagas, TCC and XA transactions, and messages. They retry at other members, and may give up.

transaction_rules.py judges each transaction when its initiator is told that it has ended, and at the end.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from functools import partial

from coordinator.clock import EXTRAPOLATION_MS_MAX, LEAD_MS_MAX
from quorumlog import (
    AlreadyCommitted,
    Coordinator,
    Message,
    OutcomeUnknown,
    PolicyUnmet,
    Refused,
    RolledBack,
    RollingBack,
    Saga,
    Tcc,
    Unavailable,
    Xa,
)
from tests.cluster_simulator.clients.transaction_rules import Transaction, problems
from tests.cluster_simulator.cluster import eventually
from tests.cluster_simulator.world.loop import now_s
from tests.cluster_simulator.world.participant import Participant

ATTEMPTS = 3
REQUEST_S_MAX = 5


class Transactions:
    def __init__(self, cluster):
        self._cluster, self._random = cluster, cluster.random_for("transactions")
        self._participant = Participant(cluster.world)
        self._begun, self._statuses = [], {}

    def plain_saga(self):
        """Return a new saga of two steps that succeed at once."""
        return self._saga(self._new("saga", 2), ("done", "done"))

    async def keep_beginning(self, kind):
        random, prepare = self._random, {"saga": self._saga_attempt, "msg": self._message_attempt}
        while True:
            await asyncio.sleep(random.uniform(0, 0.3 + 4 * self._cluster.settings.rest_s))
            timeouts_s = (1, 2, 3, math.inf, math.inf) if kind == "saga" else (1, 2, 5)
            transaction = self._new(kind, random.choice((1, 2, 2, 3)), random.choice(timeouts_s))
            attempt = prepare.get(kind, self._block_attempt)(transaction)
            with suppress(TimeoutError):
                async with asyncio.timeout(random.uniform(0, 0.4) if random.random() < 0.2 else None):
                    await self._retry(transaction, attempt)

    def _new(self, kind, steps, timeout_s=math.inf):
        branches = [f"{number + 1:02}" for number in range(steps)]
        gid, is_calm = f"{kind}-{len(self._begun)}", self._cluster.health.is_calm()
        error_s = (2 * LEAD_MS_MAX + EXTRAPOLATION_MS_MAX * (not is_calm)) / 1000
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
        saga = self._saga(transaction, self._random.choices(paths, k=len(transaction.branches)))
        waits = self._random.random() < 0.2

        async def attempt(coordinator):
            await coordinator.submit(saga)
            transaction.statuses -= {None}
            if waits:
                with suppress(OutcomeUnknown, Unavailable):  # a participant may be slow
                    await coordinator.run(saga)
                    self._judge(transaction, "succeed")

        return attempt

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
                except BaseException:
                    transaction.is_given_up = True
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
                async with Coordinator(machine.coordinator_url, timeout_s=REQUEST_S_MAX) as coordinator:
                    return await attempt(coordinator)
            except AlreadyCommitted:
                transaction.statuses &= {"succeed"}
            except (RollingBack, Refused):
                transaction.statuses &= {"failed"}
            except RolledBack:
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
            async with Coordinator(self._cluster.pick(machines).coordinator_url) as coordinator:
                found = await asyncio.gather(*map(coordinator.find, open_ids))
            for gid, each in zip(open_ids, found, strict=True):
                if each and each.status in ("succeed", "failed"):
                    self._statuses[gid] = each.status
            for gid, each in zip(open_ids, found, strict=True):
                assert not each or gid in self._statuses, f"{gid} is {each.status}"

        await eventually(ask, "all transactions end", (AssertionError, OutcomeUnknown, Unavailable))

    async def check(self):
        await self.wait_until_ended(await self._cluster.voters())
        for transaction in self._begun:
            self._judge(transaction, status := self._statuses.get(transaction.gid))
            self._cluster.counts[f"{transaction.kind}: {status or 'not stored'}"] += 1
