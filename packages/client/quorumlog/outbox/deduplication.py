"""Deduplication for the consumers of Kafka and RabbitMQ, which may get a message more than once."""

from __future__ import annotations

from ..barrier import Barrier, Json, check_name
from ..databases import Source, Work


def process_once(connection: Source, message_id: str | bytes, work: Work, *, consumer: str) -> Json:
    """Run `work` in a new transaction and commit, unless this consumer has processed this message before.

    Acknowledge the message to the broker after this has returned.

    Args:
        connection: The consumer's database, as for `Barrier.call`. It needs the table of
            `quorumlog.create_table`. If it is asynchronous, await the result.
        message_id: The header `message-id` in Kafka, or the property `message_id` in RabbitMQ.
        work: Called with a cursor, connection or session. It must neither commit nor roll back.
        consumer: A permanent name for this use of the message, such as its queue or consumer group: up to 128
            characters without spaces. Each name processes a message once. It is the barrier's branch id.

    Returns:
        The result of `work`, or the recorded result for a duplicate.

    Raises:
        ValueError: `message_id` or `consumer` is missing or invalid.
        Exception: Whatever `work` or the database raises. It is safe to retry.
    """
    gid = check_name("message_id", message_id.decode() if isinstance(message_id, bytes) else message_id, 128)
    return Barrier(gid, "msg", check_name("consumer", consumer, 128), "action").call(connection, work)
