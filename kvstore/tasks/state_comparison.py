"""Periodically compares hashes of the members' states, to detect divergence of any cause.

1. The leader starts a comparison through the log. Every member applies it at the same index, and hashes its
   state as of that index, in the background and at a limited rate.
2. Each member publishes that it has started, and later its hash, in its replicated record. The next
   comparison waits until all members have done so.
3. The majority's hash is taken as correct. A member with a different hash marks its state as corrupt and
   exits, and its next start rebuilds the state. If no hash has a majority, or can gain one from the members
   that are still hashing, the result is undecided and all members report it.
4. Members whose state may be wrong get a CORRUPT alarm and reject writes. The alarm stays active during the
   next comparison, and comparisons repeat until it clears.
"""

import asyncio
import logging
import random
from collections.abc import Mapping
from typing import Final

from kvstore.errors import ApiError
from kvstore.mvcc.hashing import FORM
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.differences import UNFINISHED, Differences, differences, is_unfinished
from kvstore.server.services.published import update_published
from kvstore.storage.errors import StateError

logger = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 5.0
"""The interval between checks of what the other members have published."""


class StateComparison:
    """Runs this member's part of the comparisons: hashing, publishing and evaluating the hashes."""

    def __init__(self, context: ApiContext, period_s: float) -> None:
        """Wait `period_s` from the end of one comparison to the start of the next."""
        self._context = context
        self._store = context.store
        self._replica = context.replica
        self._period_s = period_s
        self._hash_task: asyncio.Task[None] | None = None
        """Runs from the start of a comparison until this member's hash is published."""
        self._number = 0
        self._ended_s = 0.0
        """When a member was last seen hashing."""
        self._compared_revision = -1
        self._logged_differences = Differences()
        self._alarmed: frozenset[int] = frozenset()

    async def run(self) -> None:
        """Participate until cancelled. This member must have published its name, which also clears the hash
        that it published before the restart."""
        # Publishing the hash version without a comparison number signals a new participant (see `_is_due`).
        await update_published(self._context, hash_form=FORM)
        self._store.on_comparison = self._begin
        self._ended_s = self._now_s()
        try:
            while True:
                await asyncio.sleep(min(POLL_INTERVAL_S, self._period_s))
                if self._hash_task is not None and self._hash_task.done():
                    self._hash_task.result()
                    self._hash_task = None
                if self._store.is_lost:
                    continue
                self._evaluate_hashes()
                if self._replica.leader == self._replica.node_id and self._is_due():
                    self._ended_s = self._now_s()
                    await update_published(self._context, comparison=random.getrandbits(63) or 1)
        finally:
            self._store.on_comparison = None
            if self._hash_task is not None:
                self._hash_task.cancel()

    @staticmethod
    def _now_s() -> float:
        return asyncio.get_running_loop().time()

    def _is_due(self) -> bool:
        """Whether to start the next comparison. No member may still be hashing. There must also be a reason:
        keys were written or a member started since the last comparison, a member left it unfinished, or its
        result was undecided."""
        members = self._replica.members
        published = self._store.published_members()
        unfinished = {
            member: record.compared
            for member, record in published.items()
            if member in members and is_unfinished(record)
        }
        connected = self._replica.status().connected
        if self._hash_task is not None or unfinished.keys() & connected:
            self._ended_s = self._now_s()
            return False
        is_needed = (
            self._store.revision != self._compared_revision
            or bool(self._logged_differences.undecided)
            or self._number in unfinished.values()
            or any(
                record.hash_form and not record.compared
                for member, record in published.items()
                if member in connected or member == self._replica.node_id
            )
        )
        return len(members) > 1 and is_needed and self._now_s() - self._ended_s >= self._period_s

    def _begin(self, number: int) -> None:
        if self._hash_task is not None:
            self._hash_task.cancel()  # a new leader started another comparison without waiting
        self._number = number
        self._compared_revision = self._store.revision
        self._hash_task = asyncio.create_task(self._publish_hash(number, self._store.hash_in_background()))

    async def _publish_hash(self, number: int, hashing: asyncio.Task[int]) -> None:
        try:
            await update_published(self._context, compared=number, state_hash=0, hash_form=UNFINISHED)
            fields = {"compared": number, "state_hash": await hashing, "hash_form": FORM}
        except (ApiError, StateError) as error:
            logger.info("this member is skipping a state comparison: %s", error)
            fields = {"compared": 0, "state_hash": 0, "hash_form": UNFINISHED}
        finally:
            hashing.cancel()
        while True:  # the next comparison waits for this
            if await update_published(self._context, **fields):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _evaluate_hashes(self) -> None:
        published = self._store.published_members()
        result = differences(published, self._replica.members)
        if result != self._logged_differences:
            for member in sorted(result.wrong | result.undecided):
                logger.error("member %x (%s): %s", member, published[member].name, result.describe(member))
        self._logged_differences = result
        self._update_alarms(result.wrong | result.undecided, published)
        if self._replica.node_id in result.wrong:
            self._store.mark_corrupt(result.describe(self._replica.node_id))

    def _update_alarms(self, differing: frozenset[int], published: Mapping[int, PublishRequest]) -> None:
        """Update the members that have a CORRUPT alarm. A member that is hashing again keeps its alarm,
        although it has withdrawn its previous hash."""
        replica = self._replica
        present = {replica.node_id, *replica.status().connected}
        if any(is_unfinished(published[member]) for member in present & published.keys()):
            differing |= self._alarmed.intersection(replica.members)
        self._context.differing = self._alarmed = differing
