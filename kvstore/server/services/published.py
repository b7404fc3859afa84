"""Updates the record in which this member publishes its attributes (kvstore.tasks.publication)."""

import logging

from kvstore.commands import CommandKind
from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.replica import propose_internal
from kvstore.server.requests.context import ApiContext
from raft import RaftError, Stopping

logger = logging.getLogger(__name__)


async def update_published(context: ApiContext, **changed: int) -> bool:
    """Update fields of this member's existing PublishRequest. Return False if that failed or its outcome is
    unknown."""
    async with context.publishing:  # serializes the read-modify-write
        try:
            record = context.store.published_members()[context.replica.node_id]
            record.comparison = 0  # a nonzero value would start a new state comparison
            for name, value in changed.items():
                setattr(record, name, value)
            return await publish(context, record)
        except (Stopping, ApiError) as error:
            logger.info("cannot update this member's published attributes: %s", error)
            return False


async def publish(context: ApiContext, request: PublishRequest) -> bool:
    """Replace this member's record. Return False on failure or an unknown outcome. Raises Stopping."""
    timeout_s = context.settings.request_timeout_s
    try:
        await propose_internal(context.replica, CommandKind.PUBLISH, request, timeout_s=timeout_s)
    except Stopping:
        raise
    except RaftError as error:
        logger.info("cannot publish this member's attributes: %s", error)
        return False
    return True
