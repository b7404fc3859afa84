"""Validation of message URLs, and of the names and sizes that each broker accepts."""

import json
import re
from typing import Any, Final
from urllib.parse import unquote

from .._protocol.limits import URL_CHARACTERS_MAX
from ..http import split_url
from ..transactions import Message as Transaction

BROKERS: Final = ("topic", "kafka", "rabbitmq")
"""URL schemes that go through a broker, so that the relay never sees the consumer's response."""

PAYLOAD_BYTES_MAX: Final = 1 << 20
"""The limit for any destination. RabbitMQ's default is higher: 16 MiB since version 4, 128 MiB before."""
TOPIC_REQUEST_BYTES_MAX: Final = 1 << 20
"""The coordinator's request size limit. The request embeds the payload as a JSON string."""
KAFKA_BATCH_BYTES_MAX: Final = 1_048_588
"""A Kafka broker's default `message.max.bytes`, which limits a record batch."""
KAFKA_ID_HEADER: Final = "message-id"
RABBITMQ_KEY_HEADER: Final = "message-key"

_KAFKA_BATCH_HEADER_BYTES: Final = 61
_KAFKA_TOPIC: Final = re.compile(r"(?!\.\.?$)[a-zA-Z0-9._-]{1,249}")
_TOPIC_CHARACTERS_MAX: Final = 128
_ROUTING_KEY_BYTES_MAX: Final = 255
EXCHANGE: Final = re.compile(r"[a-zA-Z0-9_.:@#,/+ -]{0,127}")
"""Matches the exchange names that aio-pika can publish to."""


def check_url(url: str) -> None:
    """Raise ValueError unless a relay can deliver to this URL."""
    scheme, _, name = url.partition("://")
    if len(url) > URL_CHARACTERS_MAX:
        raise ValueError(f"a URL is limited to {URL_CHARACTERS_MAX} characters: put data into the payload")
    if scheme not in BROKERS:
        _ = split_url(url).port  # raises if it is not a number
    elif not name or not name.isprintable() or " " in name:
        raise ValueError(f"{scheme}:// must be followed by a name without spaces or control characters")
    elif scheme == "topic" and len(name) > _TOPIC_CHARACTERS_MAX:
        raise ValueError(f"a topic name is limited to {_TOPIC_CHARACTERS_MAX} characters")
    elif scheme == "kafka" and not _KAFKA_TOPIC.fullmatch(name):
        raise ValueError(
            "a Kafka topic name is limited to 249 ASCII letters, digits, '.', '_' and '-',"
            " and must not be '.' or '..'"
        )
    elif scheme == "rabbitmq":
        exchange, routing_key = exchange_and_key(url)
        if not EXCHANGE.fullmatch(exchange):
            raise ValueError("an exchange name is limited to 127 ASCII letters, digits, spaces and -_.:@#,/+")
        if len(routing_key.encode()) > _ROUTING_KEY_BYTES_MAX:
            raise ValueError(f"a routing key or queue name is limited to {_ROUTING_KEY_BYTES_MAX} bytes")
        if not exchange and not routing_key:
            raise ValueError("rabbitmq:// must be followed by a queue or an exchange")


def check_size(url: str, message_id: str, key: str, payload: str) -> None:
    """Raise ValueError if the message is too large for the outbox, or for its broker's default settings."""
    size = len(payload.encode())
    if size > PAYLOAD_BYTES_MAX:
        raise ValueError(f"the payload is {size} bytes as JSON, over the limit of {PAYLOAD_BYTES_MAX}")
    if url.startswith("kafka://"):
        size, limit = kafka_batch_bytes(message_id, key, payload), KAFKA_BATCH_BYTES_MAX
        form = "with its key and headers"
    elif url.startswith("topic://"):
        request = TopicMessage(message_id, url, payload).to_wire() | {"wait_result": True}
        size, limit = len(json.dumps(request)), TOPIC_REQUEST_BYTES_MAX
        form = "as a request to the coordinator, where quotes and backslashes are escaped"
    else:
        return
    if size > limit:
        raise ValueError(f"the message is {size} bytes {form}, over the broker's limit of {limit}")


def exchange_and_key(url: str) -> tuple[str, str]:
    """Split a `rabbitmq://` URL at its first slash, and percent-decode both parts.

    Without a slash it names a queue, which is the routing key for the default exchange, "".
    """
    name = url.removeprefix("rabbitmq://")
    exchange, routing_key = name.split("/", 1) if "/" in name else ("", name)
    try:
        return unquote(exchange, errors="strict"), unquote(routing_key, errors="strict")
    except UnicodeDecodeError:  # the percent signs are not escapes
        return exchange, routing_key


def kafka_batch_bytes(message_id: str, key: str, payload: str) -> int:
    """Return the size of an uncompressed record batch (format 2) that holds only this message."""

    def with_length(size: int) -> int:
        return size + size.bit_length() // 7 + 1  # the length is a zigzag varint

    fields = sum(with_length(len(text.encode())) for text in (key, payload, KAFKA_ID_HEADER, message_id))
    # One byte each: the attributes, the timestamp delta, the offset delta, and the number of headers.
    return _KAFKA_BATCH_HEADER_BYTES + with_length(4 + fields)


class TopicMessage(Transaction):
    """The coordinator's transaction for a `topic://` message. The payload is forwarded as stored."""

    def __init__(self, message_id: str, url: str, payload: str) -> None:
        super().__init__(gid=message_id, check_back="")
        self._content = {"steps": [{"action": url}], "payloads": [payload]}

    def to_wire(self) -> dict[str, Any]:
        return super().to_wire() | self._content
