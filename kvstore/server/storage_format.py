"""quorumlogpb.Storage: switches a cluster to the newest storage format, which rules out a downgrade.

A new cluster does so by itself (kvstore.tasks.publication). ADR 0040 has the stages.

The same step lets the coordinator pack its transactions (ADR 0049). The store only keeps that permission, in
the published attributes of the member that was asked. It also allows CHECKED commands (ADR 0035).
"""

from __future__ import annotations

import logging
import math
from functools import partial

from kvstore.commands import CommandKind
from kvstore.errors import TIMEOUT, ApiError, Code
from kvstore.mvcc.keys import FORMAT_WITH_VALUE_FILES
from kvstore.pb.command_pb2 import PACKING_ALLOWED, PACKING_NEW, PACKING_UNKNOWN
from kvstore.pb.storage_pb2 import (
    StorageEstimateRequest,
    StorageEstimateResponse,
    StorageUpgradeRequest,
    StorageUpgradeResponse,
)
from kvstore.server.calls import Call, Method
from kvstore.server.command_kinds import (
    Member,
    check_known,
    check_published,
    predates_checked_commands,
    started_members,
)
from kvstore.server.context import ApiContext, logged_if_applied
from kvstore.server.published import change_published
from kvstore.storage.footprint import upgraded_bytes

logger = logging.getLogger(__name__)


class StorageService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context

    def methods(self) -> list[Method]:
        return [
            Method("/quorumlogpb.Storage/Upgrade", StorageUpgradeRequest, self.upgrade),
            Method("/quorumlogpb.Storage/Estimate", StorageEstimateRequest, self.estimate),
        ]

    async def estimate(self, request: StorageEstimateRequest, call: Call) -> StorageEstimateResponse:
        """Answer for this member alone. Learners do too, since their quotas also refuse writes."""
        context, store = self._context, self._context.store
        context.admit(call, for_learners=True)
        store.finish_write()
        needed_bytes = size_bytes = store.usage().in_use_bytes
        if store.format < FORMAT_WITH_VALUE_FILES:
            needed_bytes = await store.read(partial(upgraded_bytes, size_bytes=size_bytes))
        response = StorageEstimateResponse(
            size_bytes=size_bytes,
            upgraded_bytes=needed_bytes,
            quota_bytes=context.settings.quota_backend_bytes,
        )
        if math.isfinite(context.room.own_bytes):
            response.room_bytes = max(int(context.room.own_bytes), 0)
        return context.with_header(response, store.revision)

    async def upgrade(self, request: StorageUpgradeRequest, call: Call) -> StorageUpgradeResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.read_barrier(call)
        caller = context.access.describe_caller(call)
        if not (is_upgraded(context) and may_pack(context)):
            # Every release that can pack knows the command too.
            await check_published(
                context, lambda each: each.packing != PACKING_UNKNOWN, context.timeout_s(call)
            )
        if CommandKind.CHECKED not in context.replica.command_kinds:
            await self._allow_checked_commands(call, caller)
        if not is_upgraded(context):
            with logged_if_applied(partial(logger.info, "the storage format was upgraded by %s", caller)):
                await context.propose(CommandKind.FORMAT, call, data=b"")
        if not may_pack(context):
            if not await change_published(context, packing=PACKING_ALLOWED):
                raise TIMEOUT.error(applied="unknown")
            logger.info("packed transactions were allowed by %s", caller)
        return context.with_header(StorageUpgradeResponse(format=store.format), store.revision)

    async def _allow_checked_commands(self, call: Call, caller: str) -> None:
        """A member of 0.7.0 postpones only this step, since it supports the others."""
        context = self._context
        try:
            await check_known(context, CommandKind.CHECKED, context.timeout_s(call))
        except ApiError as error:
            if error.code != Code.FAILED_PRECONDITION:
                raise
            logger.warning("permission checks still need a read barrier: %s", error.message)
        else:
            await context.allow(CommandKind.CHECKED, call)
            logger.info("permission checks without a read barrier were allowed by %s", caller)


def is_upgraded(member: Member) -> bool:
    """Return whether the cluster has the newest format. The local state alone does not tell: another member
    may have been restored from the same snapshot of etcd by an older release."""
    return (
        member.store.format == FORMAT_WITH_VALUE_FILES and CommandKind.FORMAT in member.replica.command_kinds
    )


def may_pack(member: Member, has_records: bool = True) -> bool:
    """Return whether the coordinator may switch to packed transactions: all members can read them, and an
    operator has allowed it or the cluster is new. A restored one is new only if the coordinator has no
    records."""
    published = member.store.published_members()
    started = started_members(member)
    if not all(each in published and published[each].packing != PACKING_UNKNOWN for each in started):
        return False
    said = {each.packing for each in published.values()}
    return PACKING_ALLOWED in said or (said == {PACKING_NEW} and not (member.store.base and has_records))


def began_with_checked_commands(member: Member) -> bool:
    """Return whether the cluster has no release without CHECKED commands to return to. A backup does not
    tell that. Call it after a read barrier."""
    published = member.store.published_members().values()
    return is_new_cluster(member) and not (
        member.store.base or any(map(predates_checked_commands, published))
    )


def is_new_cluster(member: Member) -> bool:
    """Return whether the cluster is known to have no older release to return to. The records of removed
    members count too, since a cluster may be upgraded by replacing them."""
    store = member.store
    if store.base and store.format != FORMAT_WITH_VALUE_FILES:  # restored from a backup in the old format
        return False
    published = store.published_members()
    return published.keys() >= set(started_members(member)) and all(
        CommandKind.FORMAT in each.command_kinds and not each.predates_value_files
        for each in published.values()
    )
