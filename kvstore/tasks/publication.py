"""Publishes a member's attributes through the log: its name, addresses, labels, and the results of its
checks.

Everything but the labels is in one record of the store, a PublishRequest, which each change replaces. The
labels are in the Raft configuration.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from kvstore.commands import CommandKind, later_kinds
from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PACKING_NEW, PACKING_UPGRADED, PublishRequest
from kvstore.pb.storage_pb2 import StorageUpgradeRequest
from kvstore.replica import propose_own
from kvstore.server.command_kinds import can_allow, predates_checked_commands
from kvstore.server.context import ApiContext
from kvstore.server.published import publish
from kvstore.server.storage_format import is_new_cluster, is_upgraded
from kvstore.server.version import ETCD_PATCH
from raft import ChangeRefusal, ChangeRefused, RaftError, Stopping

logger = logging.getLogger(__name__)

PUBLISH_BACKOFF_S: Final = 0.5
"""The backoff between attempts, so that a member without a leader does not spin."""
REFUSED_BACKOFF_S: Final = 10.0
"""The backoff while the ack policy depends on this member's previous labels. Only an operator can resolve
that."""
URLS_POLL_S: Final = 1.0
"""How often a member checks that its record still has its URLs."""

JOURNAL_FORMAT: Final = 6
"""The newest format of workflows' journals that this release knows, whether or not it runs a coordinator."""


async def publish_member(
    context: ApiContext,
    name: str,
    client_urls: Sequence[str],
    *,
    coordinator_urls: Sequence[str] = (),
    is_upgrade_finished: bool = False,
) -> None:
    """Publish this member's name, its URLs and the commands it knows, unless that is done already.
    Retries until it succeeds.

    If the member has run an earlier release, it also publishes that it may be downgraded to that release,
    unless `is_upgrade_finished`.

    Run it as a task beside the server. It returns when done, or raises Stopping. Retrying it after an unknown
    outcome is safe: the command replaces what it stored before.
    """
    member_id = context.replica.node_id
    kinds = later_kinds()
    before = context.store.published_members().get(member_id)
    request = PublishRequest(
        member_id=member_id,
        name=name,
        client_urls=client_urls,
        coordinator_urls=coordinator_urls,
        command_kinds=kinds,
        # Lacking only CHECKED holds back no other kind.
        may_go_back=not is_upgrade_finished
        and before is not None
        and (before.may_go_back or not set(kinds) <= {*before.command_kinds, CommandKind.CHECKED}),
        predates_sessions=before is not None
        and (before.predates_sessions or CommandKind.SESSION not in before.command_kinds),
        predates_value_files=before is not None and _predates_value_files(before),
        predates_checked_commands=before is not None and predates_checked_commands(before),
        supports_stepping_aside=True,
        packing=PACKING_NEW if before is None else before.packing or PACKING_UPGRADED,
        knows_journals=True,
        journal_format=JOURNAL_FORMAT,
        etcd_patch=ETCD_PATCH,
        recovery=context.recovery,
        has_dismissed_recovery=before is not None and before.has_dismissed_recovery,
    )
    _copy_space(before or request, request)
    while context.store.published_members().get(member_id) != request:
        if not (await _carry_over(context, request) and await publish(context, request)):
            await asyncio.sleep(PUBLISH_BACKOFF_S)


async def keep_urls_published(
    context: ApiContext, client_urls: Sequence[str], coordinator_urls: Sequence[str]
) -> None:
    """Publish this member's URLs again whenever its record has others. Those come from a process with a copy
    of its data directory, which has stood in for it.

    Run it after `publish_member`, until cancelled. Raises Stopping.
    """
    urls = list(client_urls), list(coordinator_urls)

    def correction() -> PublishRequest | None:
        own = context.store.published_members().get(context.replica.node_id)
        if own is None or (list(own.client_urls), list(own.coordinator_urls)) == urls:
            return None
        own.client_urls[:], own.coordinator_urls[:] = urls
        own.comparison = 0  # otherwise the record would begin another comparison
        return own

    while True:
        await asyncio.sleep(URLS_POLL_S)
        try:
            if correction() is not None:
                await context.replica.read_barrier(timeout_s=context.settings.request_timeout_s)
                async with context.publishing:
                    if (request := correction()) is not None:
                        await publish(context, request)
        except Stopping:
            raise
        except (RaftError, ApiError) as error:
            logger.debug("cannot check the published URLs of this member now: %s", error)


def _predates_value_files(record: PublishRequest) -> bool:
    return record.predates_value_files or CommandKind.FORMAT not in record.command_kinds


def _copy_space(record: PublishRequest, request: PublishRequest) -> None:
    """Keep what was published about this member's disk, until kvstore.tasks.space corrects it."""
    request.shortage = record.shortage
    request.room_until_aside_bytes = record.room_until_aside_bytes


async def _carry_over(context: ApiContext, request: PublishRequest) -> bool:
    """Copy what must not be forgotten from this member's latest record into `request`. After a crash, the
    local state may lack that record. Return False if it cannot be read now. Raises Stopping."""
    try:
        await context.replica.read_barrier(timeout_s=context.settings.request_timeout_s)
    except Stopping:
        raise
    except RaftError:
        return False
    latest = context.store.published_members().get(request.member_id, request)
    request.has_dismissed_recovery = latest.has_dismissed_recovery
    request.predates_value_files = _predates_value_files(latest)
    request.predates_checked_commands = predates_checked_commands(latest)
    request.packing = latest.packing or PACKING_UPGRADED
    _copy_space(latest, request)
    return True


async def adopt_newest_format(context: ApiContext) -> None:
    """Switch a new cluster to the newest storage format. The last initial member to publish its attributes
    finds that it is new. In any other, remind the operator if authentication is slower than it could be.

    Run it after `publish_member`. It returns when done, or raises Stopping.
    """
    replica, timeout_s = context.replica, context.settings.request_timeout_s
    while not is_upgraded(context) and is_new_cluster(context):
        try:
            await replica.read_barrier(timeout_s=timeout_s)  # after a restart, the state may be stale
            if not is_upgraded(context) and is_new_cluster(context):
                await replica.allow_command_kind(CommandKind.FORMAT, timeout_s=timeout_s)
                await propose_own(replica, CommandKind.FORMAT, StorageUpgradeRequest(), timeout_s=timeout_s)
        except Stopping:
            raise
        except RaftError as error:
            logger.info("cannot switch to the newest storage format yet: %s", error)
            await asyncio.sleep(PUBLISH_BACKOFF_S)
    if context.store.auth.is_enabled and CommandKind.CHECKED not in replica.command_kinds:
        logger.info(
            "authentication costs each write a round trip, since this cluster was upgraded or restored. Once "
            "no member will run release 0.7.0 or earlier again, run `quorumlog storage upgrade`"
        )


async def allow_put_batches(context: ApiContext) -> None:
    """Enable batches of writes in the log, and sessions, unless a member may be downgraded to a
    release that does not know such entries. The last member to publish its attributes finds this met.

    Run it after `publish_member`. It returns when done, or raises Stopping.
    """
    replica = context.replica
    for kind in (CommandKind.PUTS, CommandKind.TXNS, CommandKind.SESSION, CommandKind.WRITES):
        while kind not in replica.command_kinds and can_allow(context, kind):
            try:
                await replica.allow_command_kind(kind, timeout_s=context.settings.request_timeout_s)
            except Stopping:
                raise
            except RaftError as error:
                logger.info("cannot enable commands of the kind %s yet: %s", kind.name, error)
                await asyncio.sleep(PUBLISH_BACKOFF_S)


async def publish_labels(context: ApiContext, labels: tuple[tuple[str, str], ...]) -> None:
    """Replace the labels of this member in the configuration. Retries until that is committed.

    Run it as a task beside the server. It returns when done, or raises Stopping.
    """
    replica, timeout_s = context.replica, context.settings.request_timeout_s
    while True:
        delay_s = PUBLISH_BACKOFF_S
        try:
            # While this member was down, others may have changed its labels. Its log may not show that yet.
            await replica.read_barrier(timeout_s=timeout_s)
            own = replica.members.get(replica.node_id)
            if own is not None and own.labels == labels:
                return
            await replica.set_labels(replica.node_id, dict(labels), timeout_s=timeout_s)
            return
        except Stopping:
            raise
        except ChangeRefused as error:
            if error.refusal is ChangeRefusal.NOTHING_TO_DO:
                return
            if error.refusal is ChangeRefusal.ACKS_IMPOSSIBLE:
                delay_s = REFUSED_BACKOFF_S
                logger.warning("the ack policy needs the labels that this member had: change it first")
        except RaftError as error:
            logger.info("cannot publish the labels of this member yet: %s", error)
        await asyncio.sleep(delay_s)
