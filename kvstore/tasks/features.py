"""Enables the features that all members support: additional command kinds, and the newest storage format.

Every member runs this task, and any of them may enable a feature. Doing so is idempotent and irreversible.

Format 5 does not compress large values, so a state may grow when a snapshot or a restore rewrites it
(kvstore.storage.usage). Quotas and disks differ, so each member checks its own limits. The member that
proposes the upgrade queries the others directly, because a published result would be stale after a member
restarts with different limits (ADR 0040).
"""

import asyncio
import logging
import math
from typing import Final

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from kvstore.pb.command_pb2 import FormatCommand
from kvstore.replica import propose_internal
from kvstore.server.requests.command_kinds import can_allow, started_members
from kvstore.server.requests.context import ApiContext
from kvstore.snapshots import queries
from kvstore.storage.errors import StateError
from kvstore.storage.usage import Estimate
from kvstore.tasks.space import RECOVERED_SHARE
from raft import RaftError, Stopping

logger = logging.getLogger(__name__)

KINDS: Final = (
    CommandKind.PUTS,
    CommandKind.TXNS,
    CommandKind.SESSION,
    CommandKind.WRITES,
    CommandKind.CHECKED,
)
"""Optional command kinds, which members use automatically once enabled. Others are enabled on first use."""

POLL_S: Final = 1.0
ESTIMATE_INTERVAL_S: Final = 3600.0
"""An estimate reads the whole state, so it is reused for this long."""
SHRINK_RATIO: Final = 0.9
"""A state that did not fit is re-estimated early once it has shrunk to this fraction of its size."""
GROWTH_RATIO: Final = RECOVERED_SHARE / 2
"""A state that fit is re-estimated after writes of this fraction of its size, within the safety margin."""


class Features:
    """The task that enables optional command kinds and upgrades the storage format."""

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._store = context.store
        self._replica = context.replica
        self._timeout_s = context.settings.request_timeout_s
        self._estimate: Estimate | None = None
        self._estimated_s, self._written_bytes = 0.0, 0
        self._has_warned = False

    async def run(self) -> None:
        """Return when all features are enabled. Run it after `publish_member`. Raises Stopping."""
        while True:
            if await self.advance():
                return
            await asyncio.sleep(POLL_S)

    async def advance(self) -> bool:
        """Enable the features that can be enabled now. Return whether all are. Raises Stopping."""
        try:
            # Upgrade a new cluster first, before clients write. Otherwise do so last: it may take minutes.
            if self._store.revision <= 1:
                await self._upgrade_format()
            for kind in KINDS:
                await self._allow(kind)
            await self._upgrade_format()
        except Stopping:
            raise
        except (RaftError, ApiError, StateError) as error:
            logger.debug("cannot enable all features yet: %s", error)
        return self._store.format == FORMAT_WITH_VALUE_FILES and {*KINDS} <= {*self._replica.command_kinds}

    async def _is_supported(self, kind: CommandKind) -> bool:
        if not can_allow(self._context, kind):
            return False
        await self._replica.read_barrier(timeout_s=self._timeout_s)  # the state may be stale
        return can_allow(self._context, kind)

    async def _allow(self, kind: CommandKind) -> None:
        if kind not in self._replica.command_kinds and await self._is_supported(kind):
            await self._replica.allow_command_kind(kind, timeout_s=self._timeout_s)

    async def _upgrade_format(self) -> None:
        store, kind = self._store, CommandKind.FORMAT
        if store.format == FORMAT_WITH_VALUE_FILES or not await self._is_supported(kind):
            return
        estimate = await self._current_estimate()
        # Without large values, the two formats take the same space on every member.
        if estimate.file_bytes and not (self._fits_locally(estimate) and await self._fits_on_peers()):
            return
        if kind not in self._replica.command_kinds:
            await self._replica.allow_command_kind(kind, timeout_s=self._timeout_s)
        if store.format != FORMAT_WITH_VALUE_FILES:
            await propose_internal(self._replica, kind, FormatCommand(), timeout_s=self._timeout_s)
            logger.info("the cluster has switched to storage format %d", FORMAT_WITH_VALUE_FILES)

    async def _current_estimate(self) -> Estimate:
        store, now_s = self._store, asyncio.get_running_loop().time
        if (
            self._estimate is None
            or now_s() - self._estimated_s >= ESTIMATE_INTERVAL_S
            or self._is_estimate_stale()
        ):
            self._written_bytes = store.written_bytes
            self._estimate = await store.estimate_newest_format()
            self._estimated_s = now_s()
        return self._estimate

    def _is_estimate_stale(self) -> bool:
        """Return whether the state has changed enough since the estimate to change the outcome."""
        store, last = self._store, self._estimate
        assert last is not None
        if last.file_bytes and self._obstacle(last):
            return store.usage().in_use_bytes < SHRINK_RATIO * last.size_bytes
        return store.written_bytes - self._written_bytes > GROWTH_RATIO * last.upgraded_bytes

    def _obstacle(self, estimate: Estimate) -> str | None:
        return obstacle(
            estimate,
            self._context.settings.quota_backend_bytes,
            self._context.disk_admission.own_headroom_bytes,
        )

    def _fits_locally(self, estimate: Estimate) -> bool:
        """Check the estimate against this member's limits, and record the result for its status and for the
        other members."""
        problem = self._obstacle(estimate)
        self._store.format_obstacle = problem
        self._store.fits_newest_format = problem is None
        if problem and not self._has_warned:
            self._has_warned = True
            logger.warning("the cluster keeps its old storage format: %s", problem)
        return not problem

    async def _fits_on_peers(self) -> bool:
        """Ask the other members whether they have space for the newest format. Raises QueryFailed while one
        is down."""
        replica, request = self._replica, [queries.FITS_NEWEST_FORMAT]
        for member in started_members(self._context):
            if member != replica.node_id:
                if await replica.query_member(member, request, timeout_s=self._timeout_s) != [queries.YES]:
                    return False
        return True


def obstacle(estimate: Estimate, quota_bytes: int, room_bytes: float) -> str | None:
    """Explain why a member lacks space for the newest format, and how to fix it; None if it has enough.
    `room_bytes` is the free space on its disk above the reserve."""
    remedies = []
    # Use the same margin that a member needs below its quota to accept writes again.
    needed_quota_bytes = math.ceil(estimate.upgraded_bytes / (1 - RECOVERED_SHARE))
    if 0 < quota_bytes < needed_quota_bytes:
        remedies.append(f"raise --quota-backend-bytes from {quota_bytes} to at least {needed_quota_bytes}")
    growth_bytes = estimate.upgraded_bytes - estimate.size_bytes
    if growth_bytes > max(room_bytes, 0):
        remedies.append(f"free {_megabytes(growth_bytes - room_bytes)} on its disk")
    if not remedies:
        return None
    return (
        f"this member's state of {_megabytes(estimate.size_bytes)} would take about "
        f"{_megabytes(estimate.upgraded_bytes)} in the new format. What to do: {' and '.join(remedies)}, or "
        "delete keys and compact"
    )


def _megabytes(size_bytes: float) -> str:
    return f"{math.ceil(size_bytes / 1e5) / 10:,.1f} MB"
