"""Two tenants on one route, of which one stays down, and the bounds on how long their calls wait.

The simulators of the coordinator, of workflows and of the outbox make the calls, on virtual time.
"""

import asyncio
from collections import defaultdict
from itertools import count, pairwise
from math import inf
from random import Random

from quorumlog._protocol import turns

DOWN, HEALTHY = 1, 2
URLS = {
    "path": "http://shop.example/tenants/{tenant}/pay",
    "query": "http://shop.example/pay?tenant={tenant}",
    "payload": "http://shop.example/pay",
    "order": "http://shop.example/tenants/{tenant}/orders/{number}/pay",
}
"""By what tells the tenants apart. With the last two, the healthy tenant has no URL of its own."""
RUN_S = 480
# The manual's figures. They are not imported, so that a change of the code is noticed.
PROBE_S, OVERDUE_S, OVERDUE_PER_S = 30, 300, 2
SLACK_S = 10
"""For polls, writes, and the calls themselves."""


class Tenants:
    """One tenant has a backlog, and keeps getting calls. The other is down for the first seconds only."""

    def __init__(self, seed, naming):
        self.random, self._naming = Random(f"{seed} {naming}"), naming
        self._status = self.random.choice([0, 429, 500, 503, 521])
        self._recovery_s = self.random.uniform(4, 12)
        self._tenants, self._begun_s = {}, {}
        self._attempts_s = defaultdict(list)
        self._done_s = {}

    def _now(self):
        return asyncio.get_running_loop().time() - self._start_s

    async def run(self, begin):
        """Await `begin(number, url)` for each call, until all bounds have passed."""
        self._start_s = asyncio.get_running_loop().time()
        backlog = [DOWN] * self.random.choice([20, 40]) + [HEALTHY] * 5
        self.random.shuffle(backlog)
        for number in count():
            if not backlog:
                await asyncio.sleep(self.random.uniform(1, 15))
            if self._now() > RUN_S:
                return
            tenant = self._tenants[number] = backlog.pop() if backlog else DOWN
            self._begun_s[number] = self._now()
            await begin(number, URLS[self._naming].format(tenant=tenant, number=number))

    def answer(self, number):
        """Return the status of an attempt."""
        self._attempts_s[number].append(now_s := self._now())
        if self._tenants[number] == DOWN or now_s < self._recovery_s:
            return self._status
        self._done_s.setdefault(number, now_s)
        return 200

    def problems(self, backoff_s, *, holds_first_attempts=False):
        """Return the calls that waited too long. `backoff_s` maps failures to the longest backoff."""
        found, bound_s = [], OVERDUE_S + len(self._tenants) / OVERDUE_PER_S + SLACK_S
        for number, tenant in self._tenants.items():
            times_s = [self._begun_s[number], *self._attempts_s[number], self._done_s.get(number, RUN_S)]
            for failures, (last_s, next_s) in enumerate(pairwise(times_s)):
                waited_s = next_s - last_s - backoff_s(failures)
                if waited_s > (bound_s if failures or holds_first_attempts else SLACK_S):
                    found.append(f"call {number} of tenant {tenant} has waited {waited_s:.0f} s for its turn")
            if tenant == HEALTHY and self._naming in ("path", "query"):
                failures = len(self._attempts_s[number]) - (number in self._done_s)
                limit_s = self._recovery_s + backoff_s(failures) + 2 * PROBE_S + SLACK_S
                if self._done_s.get(number, inf) > limit_s:
                    found.append(
                        f"call {number} has a URL that works, but was not done after {limit_s:.0f} s"
                    )
        return found


def plant_newest_first(monkeypatch):
    """Give each probe to the newest call, and never let an overdue one go."""
    monkeypatch.setattr(turns, "OVERDUE_S", inf)
    monkeypatch.setattr(turns.Turns, "choose_probe", lambda self: max(self._waiting.values()).call)
