"""The ids and keys of received messages: `ID@CONSUMER` and `KEY@CONSUMER`.

Several consumers may share a table with each other and with the producer. The suffix gives each consumer its
own barrier for a message, and keeps a key that is stuck for one consumer from blocking the others.
"""

import re
import string
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

CONSUMER_SCHEME: Final = "consumer://"
"""The URL scheme of received messages."""
UNREADABLE_URL: Final = "unreadable://"
"""The URL of a received record that cannot be delivered."""

_CHARACTERS_MAX: Final = 128
"""The width of the id and key columns."""
_CONSUMER: Final = re.compile(r"[a-zA-Z0-9._:/-]{1,63}")
"""Valid consumer names. A hex SHA-256 digest, an `@` and the longest name exactly fill a column."""
_UNESCAPED: Final = string.punctuation.replace("%", "")


def check_consumer(name: str) -> str:
    """Return the name of a consumer if it is valid, or raise ValueError."""
    if not _CONSUMER.fullmatch(name):
        raise ValueError("a consumer name must be 1 to 63 ASCII letters, digits or . _ : / -")
    return name


def consumer_url(name: str, source: str) -> str:
    """Return the URL of the messages that a consumer receives, such as `consumer://NAME/kafka/TOPIC`.

    The URL includes the source, since a service may use one name for several sources with different handlers.
    """
    return f"{CONSUMER_SCHEME}{name}/{quote(source.replace('://', '/', 1))}"


def partition_name(url: str, number: int | None) -> str:
    """Return a short name for a partition of the source in a consumer's URL. None means unknown."""
    return f"{sha256(url.encode()).hexdigest()[:16]}.{'' if number is None else number}"


def encode_name(value: bytes, characters_max: int = _CHARACTERS_MAX) -> str:
    """Percent-encode an id or key so that any database can store it. Hash it if the result is too long."""
    encoded = quote(value, _UNESCAPED)
    return encoded if len(encoded) <= characters_max else sha256(value).hexdigest()


def with_consumer(value: bytes, consumer: str) -> str:
    """Return the id or the key of the row in which a consumer stores a message."""
    return f"{encode_name(value, _CHARACTERS_MAX - len(consumer) - 1)}@{consumer}"


def without_consumer(name: str) -> str:
    """Return the producer's id or key for a received message, or its digest if it was too long."""
    value, separator, _ = name.rpartition("@")
    return unquote(value) if separator else name


def consumer_of(message_id: str) -> str:
    """Return the name of the consumer that received a message, or "" if the service added it."""
    _, separator, consumer = message_id.rpartition("@")
    return consumer if separator else ""
