"""Records why a message was reversed (compensated), and passes that reason to the compensation handler."""

from collections.abc import Awaitable, Mapping
from typing import Any, Final, NamedTuple, overload
from urllib.parse import parse_qsl, urlencode

from ..barrier import check_name, parameter
from ..databases import AsyncSource, Database, join
from .metadata import Metadata
from .names import without_consumer
from .table import KEEP_S, now_ms, printable, to_ascii

REFUSED: Final = "refused"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"

_HEADER: Final = "x-quorumlog-reversal"
"""Carries the reason, since handlers may reject extra query parameters, which also change `webhook-id`."""
_REASON_BYTES_MAX: Final = 900
"""A byte may take three characters when it is percent-encoded, and some servers limit a header to 4 KiB."""


class Reversal(NamedTuple):
    """The reason that a relay called a `reverse` URL. A handler gets it from `Reversal.from_request`.

    Attributes:
        message_id: The id that `add` returned.
        cause: "refused" if the consumer refused the message, or "failed" if the relay gave up after failures.
            "unknown" if the message's row records no cause.
        reason: The consumer's text for a refusal, with credentials masked, or the number of failed attempts.
    """

    message_id: str
    cause: str
    reason: str

    @classmethod
    def from_request(cls, query: Mapping[str, Any], headers: Mapping[str, str]) -> Reversal:
        """Return the reversal that a request to a `reverse` URL describes.

        Args:
            query: Your framework's query mapping, or the result of `urllib.parse.parse_qs`.
            headers: The request's headers.

        Raises:
            ValueError: The `gid` parameter is missing or invalid, or has conflicting values.
        """
        message_id = without_consumer(check_name("gid", parameter(query, "gid"), 128))
        fields = dict(
            parse_qsl(next((text for name, text in headers.items() if name.lower() == _HEADER), ""))
        )
        cause, reason = fields.get("cause", ""), fields.get("reason", "")
        return cls(message_id, cause if cause in (REFUSED, FAILED) else UNKNOWN, printable(reason))

    @overload
    def record(self, connection: AsyncSource) -> Awaitable[None]: ...
    @overload
    def record(self, connection: Any) -> None: ...
    def record(self, connection: Any) -> Awaitable[None] | None:
        """Mark the message as reversed in the producer's outbox, where `find` would show it as delivered.

        This changes only a message to Kafka or RabbitMQ whose row has not been deleted yet. The relay itself
        records the reversal of a message to an HTTP URL.

        Args:
            connection: The connection, cursor or session with which the compensation changes your data. If it
                is asynchronous, await the result.
        """
        recorded: Awaitable[None] | None = join(connection, self._record)
        return recorded

    async def _record(self, database: Database) -> None:
        rows = await database.select(
            "SELECT number, url, check_back, failures FROM quorumlog_outbox"
            " WHERE id = ? AND state <> 'reversed'",
            self.message_id,
        )
        for number, url, check_back, failures in rows:
            if not url.startswith(("kafka://", "rabbitmq://")):
                continue
            metadata = Metadata(cause=self.cause, reason=printable(self.reason), attempts=failures + 1)
            # The row is still pending if the relay missed the broker's acknowledgement.
            await database.execute(
                "UPDATE quorumlog_outbox SET state = 'reversed', check_back = ?, reason = ?, lease = '',"
                " due_unix_ms = CASE WHEN is_open = 0 THEN due_unix_ms ELSE ? END, is_open = 0"
                " WHERE number = ?",
                metadata.merge_into(check_back),
                to_ascii(describe(metadata)),  # fits any encoding. `find` reads the text in the metadata
                now_ms() + int(KEEP_S * 1000),
                number,
            )


def reversal_headers(metadata: Metadata) -> dict[str, str]:
    """Return the header that `Reversal` reads. It omits the last error, which may be arbitrary HTML."""
    if not metadata.cause:
        return {}
    reason = metadata.reason.encode()[:_REASON_BYTES_MAX].decode(errors="ignore")
    if metadata.cause == FAILED:
        reason = f"gave up after attempt {metadata.attempts}"
    return {_HEADER: urlencode({"cause": metadata.cause, "reason": reason})}


def describe(metadata: Metadata) -> str:
    """Return why a message is reversed, for the log and the `reason` column."""
    if metadata.cause in ("", UNKNOWN):
        return "the cause is unknown"
    return f"{metadata.cause}: {metadata.reason}".removesuffix(": ")
