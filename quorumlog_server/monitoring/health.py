"""Health checks with etcd's names and responses: /health (all versions), and /livez and /readyz since 3.5.11.

/livez covers this member alone, for supervisors that restart processes. /readyz and /health show load
balancers whether clients can be served, which requires a majority.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final, NamedTuple

from kvstore.errors import LEARNER_UNSUPPORTED, ApiError, from_raft
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.server import ApiContext
from kvstore.server.requests import alarms
from kvstore.server.services.differences import differences
from kvstore.storage.errors import StateError
from raft import RaftError

KEY: Final = b"health"
"""The checks read this key. It need not exist."""

SCRAPE_CHECK_S_MAX: Final = 1.0
"""The timeout of each check during a metrics scrape. Scrapers give up after a few seconds, and would get no
metrics at all from a member without a majority."""

type Check = Callable[[], Awaitable[str | None]]
"""A function that returns a description of the problem, or None if healthy."""


class CheckId(NamedTuple):
    """The metric labels that identify a check."""

    kind: str
    """livez or readyz."""
    name: str


class Health:
    """Runs a member's health checks, and counts their results."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._store = context.store
        self._replica = context.replica
        self._timeout_s = context.settings.request_timeout_s
        self.checks: Mapping[CheckId, Check] = {
            CheckId("livez", "serializable_read"): self._local_read,
            CheckId("readyz", "data_corruption"): self._state_comparison,
            CheckId("readyz", "serializable_read"): self._local_read,
            CheckId("readyz", "linearizable_read"): self._linearizable_read,
            CheckId("readyz", "non_learner"): self._non_learner,
        }
        self.passed: Counter[CheckId] = Counter()
        self.failed: Counter[CheckId] = Counter()
        self.successes = 0
        self.failures = 0

    async def failure_reason(self, *, is_serializable: bool, excluded: Collection[str] = ()) -> str | None:
        """Return why /health is false, or None if it is true. Alarms in `excluded` are ignored."""
        if names := {AlarmType.Name(kind) for kind in alarms.enforced(self._context)}.difference(excluded):
            reason: str | None = f"ALARM {min(names)}"
        elif not is_serializable and not self._replica.leader:
            reason = "RAFT NO LEADER"
        else:
            failure = await (self._local_read() if is_serializable else self._linearizable_read())
            reason = failure and f"RANGE ERROR:{failure}"
        if reason:
            self.failures += 1
        else:
            self.successes += 1
        return reason

    async def run(self, checks: Collection[CheckId]) -> tuple[bool, str]:
        """Run `checks`. Return whether all passed, and a line for each in Kubernetes' format."""
        is_healthy, lines = True, []
        for check in checks:
            failure = await self._result(check)
            is_healthy = is_healthy and not failure
            lines.append(f"[-]{check.name} failed: {failure}\n" if failure else f"[+]{check.name} ok\n")
        return is_healthy, "".join(lines)

    async def results(self) -> Mapping[CheckId, bool]:

        async def passes(check: CheckId) -> bool:
            try:
                async with asyncio.timeout(SCRAPE_CHECK_S_MAX):
                    return not await self._result(check)
            except TimeoutError:
                self.failed[check] += 1
                return False

        return dict(zip(self.checks, await asyncio.gather(*map(passes, self.checks)), strict=True))

    async def _result(self, check: CheckId) -> str | None:
        failure = await self.checks[check]()
        (self.failed if failure else self.passed)[check] += 1
        return failure

    async def _local_read(self) -> str | None:
        try:
            self._store.get_nowait(KEY)
        except (ApiError, StateError) as error:
            return str(error)
        return None

    async def _linearizable_read(self) -> str | None:
        try:
            await self._replica.read_barrier(timeout_s=self._timeout_s)
        except RaftError as error:
            return str(from_raft(error, leader_known=bool(self._replica.leader)))
        return await self._local_read()

    async def _state_comparison(self) -> str | None:
        store, replica = self._store, self._replica
        if store.is_lost:
            return None
        diverged = differences(store.published_members(), replica.members)
        if replica.node_id in diverged.wrong:
            return diverged.describe(replica.node_id)
        return "alarm activated: CORRUPT" if AlarmType.CORRUPT in alarms.enforced(self._context) else None

    async def _non_learner(self) -> str | None:
        return LEARNER_UNSUPPORTED.message if self._replica.is_learner else None
