"""Compacts history automatically: etcd's --auto-compaction-mode and --auto-compaction-retention.

    periodic    keeps the history of the last `retention` seconds. The revision is sampled ten times in each
                period (of at most an hour), and history below the oldest sample is compacted once a period.
    revision    keeps the last `retention` revisions, checked every five minutes.

All members take samples, but only the leader proposes. A new leader therefore already has its samples. A
restart loses them, so the next compaction waits for a full retention period. Compacting late is harmless,
whereas compacting early would lose history.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal

from kvstore.commands import CommandKind
from kvstore.errors import COMPACTED, ApiError
from kvstore.pb.rpc_pb2 import CompactionRequest
from kvstore.replica import Replica, propose_internal
from raft import RaftError

logger = logging.getLogger(__name__)

PERIOD_S_MAX = 3600.0
"""Maximum time between compactions regardless of retention, as in etcd."""
SAMPLES_PER_PERIOD = 10
REVISION_INTERVAL_S = 300.0


@dataclass(frozen=True, slots=True)
class AutoCompaction:
    mode: Literal["periodic", "revision"]
    retention: int
    """Seconds, or revisions. Positive."""


class PeriodicPolicy:
    """Keeps the history of the last `retention_s` seconds."""

    def __init__(self, retention_s: float, now_s: float) -> None:
        self._period_s = min(retention_s, PERIOD_S_MAX)
        self.interval_s = self._period_s / SAMPLES_PER_PERIOD
        self._samples: deque[int] = deque(maxlen=round(retention_s / self.interval_s) + 1)
        """Once full, the first sample is the revision from `retention_s` ago."""
        self._next_s = now_s + retention_s
        self._last_revision = 0

    def sample(self, revision: int) -> None:
        self._samples.append(revision)

    def target_revision(self, now_s: float, revision: int) -> int | None:
        target = self._samples[0]
        return target if now_s >= self._next_s and target != self._last_revision else None

    def record_compaction(self, now_s: float, revision: int) -> None:
        self._next_s = now_s + self._period_s
        self._last_revision = revision


class RevisionPolicy:
    """Keeps the last `retention` revisions."""

    interval_s = REVISION_INTERVAL_S

    def __init__(self, retention: int) -> None:
        self._retention = retention
        self._last_revision = 0

    def sample(self, revision: int) -> None:
        pass

    def target_revision(self, now_s: float, revision: int) -> int | None:
        target = revision - self._retention
        return target if target > 0 and target != self._last_revision else None

    def record_compaction(self, now_s: float, revision: int) -> None:
        self._last_revision = revision


class AutoCompactor:
    """The task that applies a retention policy, and proposes compactions while this member is the leader."""

    def __init__(
        self,
        settings: AutoCompaction,
        replica: Replica,
        revision: Callable[[], int],
        *,
        now_s: Callable[[], float],
        sleep: Callable[[float], Awaitable[object]],
        timeout_s: float,
    ) -> None:
        """Choose the policy for `settings`. `revision` returns the store's revision. `now_s` and `sleep` are
        a monotonic clock. `timeout_s` is the timeout of a proposal."""
        self._replica = replica
        self._revision = revision
        self._now_s = now_s
        self._sleep = sleep
        self._timeout_s = timeout_s
        self._policy = (
            PeriodicPolicy(settings.retention, now_s())
            if settings.mode == "periodic"
            else RevisionPolicy(settings.retention)
        )

    async def run(self) -> None:
        """Check and compact until cancelled. After a failure the next check tries again."""
        policy = self._policy
        while True:
            policy.sample(self._revision())
            await self._sleep(policy.interval_s)
            replica = self._replica
            if replica.leader != replica.node_id:
                continue
            revision = policy.target_revision(self._now_s(), self._revision())
            if revision is not None and await self._compact(revision):
                policy.record_compaction(self._now_s(), revision)

    async def _compact(self, revision: int) -> bool:
        request = CompactionRequest(revision=revision)
        try:
            await propose_internal(self._replica, CommandKind.COMPACT, request, timeout_s=self._timeout_s)
        except (ApiError, RaftError) as error:
            if isinstance(error, ApiError) and error.message == COMPACTED.message:
                return True  # already compacted that far
            logger.warning("automatic compaction at revision %d: %s", revision, error)
            return False
        logger.info("history below revision %d was removed by automatic compaction", revision)
        return True
