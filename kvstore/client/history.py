"""The uncompacted history of a key or range: its versions and deletions."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, Literal

from kvstore.client.changes import HistoryReader, changed_keys
from kvstore.client.errors import COMPACTED_TEXT, RequestRefused, is_too_large
from kvstore.client.results import KeyValue
from kvstore.client.watch import HistoryCompacted
from kvstore.key_ranges import RESERVED_PREFIX, KeyRange

RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The watch's response size limit, enough for two million deletes. Beyond it, fragments are requested."""

_MOVED_KEYS_MAX: Final = 100_000
"""The size limit for the result of `moved_keys`, which is held in memory."""

_CAUGHT_UP_TEXT: Final = "all earlier events were sent"
"""The suffix of a watch's cancel reason when only one oversized revision is missing."""


@dataclass(frozen=True, slots=True)
class HistoryEvent:
    """A version of a key, its deletion, or a notice that part of the history is missing."""

    kind: Literal["PUT", "DELETE", "COMPACTED"]
    """COMPACTED means that individual changes up to and including `revision` are no longer available. It is
    followed by the versions that were current at that revision, in key order."""
    kv: KeyValue
    """For DELETE, only `key` and `mod_revision` are set. For COMPACTED, only `mod_revision` is."""
    reason: str = ""
    """For COMPACTED: the server's reason, if other than compaction. The listing then ends with
    RequestRefused, since it is incomplete."""

    @property
    def revision(self) -> int:
        """The revision of the change, as accepted by `Client.undo`."""
        return self.kv.mod_revision


async def history(
    reader: HistoryReader, key: bytes, range_end: bytes, *, include_reserved: bool
) -> AsyncGenerator[HistoryEvent]:
    """See `Client.history`."""
    shows_reserved = include_reserved or key.startswith(RESERVED_PREFIX)
    gap = None
    async with aclosing(_events(reader, key, range_end)) as events:
        async for event in events:
            gap = event if event.reason else gap
            if shows_reserved or not event.kv.key.startswith(RESERVED_PREFIX):
                yield event
    if gap:
        raise RequestRefused(
            f"the list may omit changes up to revision {gap.revision} ({gap.reason}): select fewer keys",
            code="RESOURCE_EXHAUSTED",
        )


async def moved_keys(reader: HistoryReader, keys: KeyRange, after: int, until: int) -> set[bytes] | None:
    """Return the keys that may have been renamed between two revisions: those deleted by a txn that also put
    a key in the range. A lease that ends never puts a key. Return None if there are too many changes."""
    moved: set[bytes] = set()
    deleted: list[bytes] = []
    revision, has_put = 0, False
    try:
        async with aclosing(reader.changes(keys, after, until, response_bytes_max=RESPONSE_BYTES_MAX)) as kvs:
            async for kv in kvs:
                if kv.mod_revision != revision:
                    revision, has_put, deleted = kv.mod_revision, False, []
                if kv.version:
                    has_put = True
                elif not kv.key.startswith(RESERVED_PREFIX):
                    deleted.append(kv.key)
                if has_put:
                    moved.update(deleted)
                    deleted.clear()
                if len(moved) + len(deleted) > _MOVED_KEYS_MAX:
                    return None
    except RequestRefused:
        return None
    return moved


async def _events(reader: HistoryReader, key: bytes, range_end: bytes) -> AsyncGenerator[HistoryEvent]:
    newest = await reader.newest_revision(key)
    listed_through = resume_at = 1  # the revision of an empty store
    reason, fragment, retried_at = "", False, 0
    while listed_through < newest:
        oldest_retained = await _oldest_retained_revision(reader, key, min(resume_at, newest), newest)
        if oldest_retained > listed_through:
            yield HistoryEvent("COMPACTED", KeyValue(b"", b"", 0, oldest_retained, 0, 0), reason)
            async for kv in reader.kvs(key, range_end, oldest_retained):
                if kv.mod_revision > listed_through:
                    yield HistoryEvent("PUT", kv)
            listed_through = oldest_retained
        changes = reader.changes(
            (key, range_end), listed_through, newest, response_bytes_max=RESPONSE_BYTES_MAX, fragment=fragment
        )
        try:
            async with aclosing(changes):
                async for kv in changes:
                    listed_through = kv.mod_revision
                    yield HistoryEvent("PUT" if kv.version else "DELETE", kv)
            return
        except HistoryCompacted as gap:
            missed_revision = max(listed_through + 1, gap.compact_revision - 1)
            if not gap.reason:
                resume_at, reason = missed_revision, ""
            elif missed_revision == listed_through + 1 or gap.reason.endswith(_CAUGHT_UP_TEXT):
                if missed_revision <= newest:
                    async for event in _read_revision(reader, (key, range_end), missed_revision):
                        yield event
                listed_through, resume_at, reason = missed_revision, missed_revision, ""
            elif retried_at != listed_through:  # retry once, in case another watch caused the cancellation
                retried_at = listed_through
            else:  # cancelled twice at the same place: report a gap rather than retry forever
                resume_at, reason = missed_revision - 1, gap.reason
        except RequestRefused as error:
            if error.message == COMPACTED_TEXT:
                resume_at, reason = listed_through + 1, ""
            elif is_too_large(error) and not fragment:
                fragment = True
            else:
                raise


async def _read_revision(
    reader: HistoryReader, keys: KeyRange, revision: int
) -> AsyncGenerator[HistoryEvent]:
    """Yield the changes of one revision without a watch, in key order."""
    async with aclosing(changed_keys(reader, keys, revision - 1, revision)) as runs:
        async for run in runs:
            puts = await reader.read([key for key in run if run[key]], revision)
            for key in run:
                if key in puts:
                    yield HistoryEvent("PUT", puts[key])
                else:
                    yield HistoryEvent("DELETE", KeyValue(key, b"", 0, revision, 0, 0))


async def _oldest_retained_revision(reader: HistoryReader, key: bytes, low: int, high: int) -> int:
    """Return the first revision from `low` to `high` that is not compacted. The API has no request for it."""
    if await reader.is_retained(key, low):
        return low
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if await reader.is_retained(key, middle) else (middle, high)
    return high
