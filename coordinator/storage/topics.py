"""Topics: lists of URLs that subscribe to messages."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from coordinator.errors import Conflict, NotFound, TooMany, Unreadable
from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Item, Write, prefix_end
from quorumlog._protocol.redaction import redact_url

TOPICS_MAX: Final = 1_000
"""Bounded because a listing reads every topic."""
URLS_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Topic:
    name: str
    urls: dict[str, str]
    """The subscribed URLs, each with the subscriber's remark."""
    version: int


async def topics(kv: KV) -> list[Topic]:
    """Return all topics, in key order, from this node's local state."""
    return [_topic(item) for item in await kv.range(keys.TOPIC, prefix_end(keys.TOPIC))]


def subscription(url: str, remark: str) -> Callable[[Topic], None]:
    """Return the change that adds a URL to a topic."""

    def subscribe(topic: Topic) -> None:
        if url in topic.urls:
            raise Conflict("this url exists")
        if len(topic.urls) >= URLS_MAX:
            raise TooMany(f"topic {topic.name} has reached the limit of {URLS_MAX} urls")
        topic.urls[url] = remark

    return subscribe


def unsubscription(url: str) -> Callable[[Topic], None]:
    """Return the change that removes a URL. The URL may be redacted, since DTM's admin page takes it from a
    listing."""

    def unsubscribe(topic: Topic) -> None:
        found = [url] if url in topic.urls else [each for each in topic.urls if redact_url(each) == url]
        if not found:
            raise NotFound(f"{redact_url(url)} is not subscribed to topic {topic.name}")
        if len(found) > 1:
            raise Conflict(f"several subscribers of topic {topic.name} match {url}: pass the full URL")
        del topic.urls[found[0]]

    return unsubscribe


async def update_write(kv: KV, name: str, change: Callable[[Topic], None]) -> Write:
    """Return the write that applies `change` to a topic. It fails if the topic changes in the meantime."""
    key = keys.topic_key(name)
    item = await kv.get(key)
    topic = _topic(item) if item is not None else Topic(name, {}, 0)
    change(topic)
    if (
        item is None
        and len(await kv.range(keys.TOPIC, prefix_end(keys.TOPIC), limit=TOPICS_MAX)) == TOPICS_MAX
    ):
        raise TooMany(f"the cluster has reached its limit of {TOPICS_MAX} topics. Delete an unused one")
    value = encoding.encode({"name": name, "urls": topic.urls, "version": topic.version + 1})
    return Write({key: item.revision if item is not None else 0}, {key: value})


async def delete_write(kv: KV, name: str) -> Write:
    """Return the write that deletes a topic, even a corrupt one. Raises NotFound."""
    key = keys.topic_key(name)
    try:
        item = await kv.get(key)
    except Unreadable as error:
        return Write({key: error.revision}, deletes=[key])
    if item is None:
        raise NotFound(f"there is no topic {name}")
    return Write({key: item.revision}, deletes=[key])


def _topic(item: Item) -> Topic:
    fields = encoding.decode(item.value)
    return Topic(fields["name"], fields["urls"], fields["version"])
