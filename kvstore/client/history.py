"""The history of a key or a range: its versions and deletes, as far as they are not compacted."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, Literal

from kvstore.client.changes import Past
from kvstore.client.errors import COMPACTED_TEXT, RequestRefused, is_too_large
from kvstore.client.results import KeyValue
from kvstore.client.watch import HistoryCompacted
from kvstore.key_ranges import RESERVED_PREFIX

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The limit for a response of the watch: room for two million deletes. Beyond it, fragments are requested."""


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """A version of a key, its deletion, or a notice that a part of the history is missing."""

    kind: Literal["PUT", "DELETE", "COMPACTED"]
    """COMPACTED: the changes up to and including `revision` are no longer known one by one. The versions that
    were current at that revision follow, in the order of their keys."""
    kv: KeyValue
    """For DELETE, only `key` and `mod_revision` are set. For COMPACTED, only `mod_revision` is."""
    reason: str = ""
    """For COMPACTED: the server's reason, if it is not a compaction. A server may refuse to list a revision
    that has changed hundreds of thousands of keys."""

    @property
    def revision(self) -> int:
        """The revision of the change, which `Client.undo` takes."""
        return self.kv.mod_revision


async def history(
    past: Past, key: bytes, range_end: bytes, *, include_reserved: bool
) -> AsyncGenerator[HistoryEvent, None]:
    """See `Client.history`."""
    shows_reserved = include_reserved or key.startswith(RESERVED_PREFIX)
    async with aclosing(_events(past, key, range_end)) as events:
        async for event in events:
            if shows_reserved or not event.kv.key.startswith(RESERVED_PREFIX):
                yield event


async def _events(past: Past, key: bytes, range_end: bytes) -> AsyncGenerator[HistoryEvent, None]:
    newest = await past.newest_revision(key)
    listed = resume_at = 1  # the revision of an empty store
    reason, fragment = "", False
    while True:
        kept = await _oldest_kept(past, key, min(resume_at, newest), newest)
        if kept > listed:
            yield HistoryEvent("COMPACTED", KeyValue(b"", b"", 0, kept, 0, 0), reason)
            async for kv in past.kvs(key, range_end, kept):
                if kv.mod_revision > listed:
                    yield HistoryEvent("PUT", kv)
            listed = kept
        changes = past.changes(
            (key, range_end), listed, newest, response_bytes_max=RESPONSE_BYTES_MAX, fragment=fragment
        )
        try:
            async with aclosing(changes):
                async for kv in changes:
                    listed = kv.mod_revision
                    yield HistoryEvent("PUT" if kv.version else "DELETE", kv)
            return
        except HistoryCompacted as gap:
            resume_at, reason = max(listed + 1, gap.compact_revision - 1), gap.reason
        except RequestRefused as error:
            if error.message == COMPACTED_TEXT:
                resume_at, reason = listed + 1, ""
            elif is_too_large(error) and not fragment:
                fragment = True
            else:
                raise


async def _oldest_kept(past: Past, key: bytes, low: int, high: int) -> int:
    """Return the first revision from `low` to `high` that is not compacted. The API has no request for it."""
    if await past.is_kept(key, low):
        return low
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if await past.is_kept(key, middle) else (middle, high)
    return high
