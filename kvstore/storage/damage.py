"""Identifies, tracks and replaces damaged values (ADR 0045).

A stub has the length and the checksum of its value, and LevelDB's own checksums protect the stub. So damage
in a value file implies nothing about the rest of the state, and a copy from any source can be verified.

A damaged value passes through three stages:

    undetected  until a read, the collector or the scrub finds it
    listed      in `Damage`. Reads of the value fail, and a command that needs it waits
    repaired    a verified copy is appended to a value file, and the stubs are redirected to it. Nothing is
                overwritten: the damaged bytes become garbage for the collector

A value also leaves the list when a compaction has removed its version. The list is only in memory. After a
crash the old stubs may be back, and the damage is found again.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from zlib import crc32

from kvstore.mvcc.keys import (
    EVENT,
    HEADER_BYTES,
    LATEST,
    SUB_MAX,
    event_key_for,
    index_prefix,
    key_of_event,
    pack_revision,
    unpack_header,
)
from kvstore.mvcc.stubs import head_of, header_offset, is_stub, pointer_of
from kvstore.storage import plyvel
from kvstore.storage.errors import reason_of

logger = logging.getLogger(__name__)

LISTED_BYTES_MAX = 4 * 1024 * 1024
"""Limits the list to about 16,000 values. Values that do not fit are added when they are next detected."""
ENTRY_BYTES: Final = 256
"""Memory overhead of an entry, excluding its key."""

LOGGED_MAX: Final = 16
"""Logging stops at this list length, since a lost file has thousands of values."""
LOGGED_KEY_BYTES_MAX: Final = 200

POLL_S: Final = 0.005
"""Poll interval of a command that waits for a repair."""


class ValueId(NamedTuple):
    """Identifies the value of one version of a key, on every member and wherever it is stored."""

    key: bytes
    header: bytes
    length: int
    checksum: int
    """The length and the CRC-32 cover header and value."""

    @classmethod
    def of(cls, record: bytes, stub: bytes) -> ValueId:
        key = key_of_event(stub) if record.startswith(EVENT) else record[len(LATEST) :]
        _, _, length, checksum = pointer_of(stub)
        return cls(key, head_of(record, stub)[-HEADER_BYTES:], length, checksum)

    @property
    def revision(self) -> int:
        return int(unpack_header(self.header)[1])

    def matches(self, stored: bytes) -> bool:
        """Whether `stored` is an intact copy of the header and the value."""
        is_same_version = len(stored) == self.length and stored.startswith(self.header)
        return is_same_version and crc32(stored) == self.checksum


class ValueDamaged(plyvel.CorruptionError):  # type: ignore[misc]  # plyvel has no types
    """A value cannot be read from its file. Callers that do not handle this error treat it as a corrupt
    state, which is always safe. It must never become the result of a command."""

    def __init__(self, value: ValueId, reason: str) -> None:
        super().__init__(reason)
        self.value = value


class Damage:
    """Known corruption in a member's state. Use it on the loop's thread."""

    def __init__(self) -> None:
        self.values: OrderedDict[ValueId, bool] = OrderedDict()
        """Corrupt values, most urgent first, mapped to whether a repair attempt has failed."""
        self.awaited: ValueId | None = None
        """The value that the next command needs. Applying is paused until it is repaired."""
        self.requested: ValueId | None = None
        """The corrupt value that a request needed most recently."""
        self.table_corruption: str | None = None
        """Table corruption found by the scrub, which no request has hit yet."""
        self.blocks_snapshot = False
        """Whether a snapshot does not fit beside the retained corrupt state. Set in a thread."""
        self.wake_repair: Callable[[], object] | None = None
        """Wakes the repair task; may be called from any thread. None if this state has no repair task."""
        self.repaired = 0
        """How many values were repaired since the process started."""
        self.scrubbed_unix_s = 0.0
        """When the scrub last finished a pass; 0 if it has not in this process."""
        self._listed_bytes = 0
        self._changed = asyncio.Event()

    def add(self, error: ValueDamaged, *, is_awaited: bool = False) -> None:
        """Add a value to the list, or move it to the front."""
        value = error.value
        is_new = value not in self.values
        if is_new:
            if self._listed_bytes >= LISTED_BYTES_MAX and not is_awaited:
                return
            self.values[value] = False
            self._listed_bytes += len(value.key) + ENTRY_BYTES
            if len(self.values) <= LOGGED_MAX:
                key = value.key[:LOGGED_KEY_BYTES_MAX].decode(errors="backslashreplace")
                logger.error("the value of %r at revision %d is damaged: %s", key, value.revision, error)
        self.values.move_to_end(value, last=False)
        if is_awaited:
            self.awaited = value
        if is_new or is_awaited:
            self.wake()

    def add_table(self, error: Exception) -> None:
        if not self.table_corruption:
            self.table_corruption = reason_of(error)
            logger.error("the scrub has found a corrupt table in the state: %s", self.table_corruption)
            self.wake()

    def wake(self) -> None:
        if self.wake_repair is not None:
            self.wake_repair()

    def postpone(self, value: ValueId) -> None:
        """Record that no copy of `value` was found, and move it to the end."""
        if value in self.values:
            self.values[value] = True
            self.values.move_to_end(value)
            self._changed.set()

    def remove(self, value: ValueId) -> None:
        if self.values.pop(value, None) is not None:
            self._listed_bytes -= len(value.key) + ENTRY_BYTES
            self._changed.set()

    def clear(self) -> None:
        """Reset after the state has been replaced."""
        self.values.clear()
        self.table_corruption, self.blocks_snapshot, self._listed_bytes = None, False, 0
        self._changed.set()

    def status_lines(self) -> Iterator[str]:
        """Yield status messages for operators. They name no keys, since anyone may request the status."""
        if self.awaited is not None and self.values.get(self.awaited):
            revision = self.awaited.revision
            yield f"damaged state: it applies no writes until the value at revision {revision} is repaired"
        if self.values:
            yield f"damaged state: unreadable values not repaired yet: {len(self.values)}"
        if self.table_corruption:
            yield "damaged state: a table is corrupt, and the member will exit if a request reads it"

    async def wait_repaired(self, value: ValueId, end_s: float) -> bool:
        """Wait for the first attempt to repair `value`, at most until the loop's time is `end_s`. Return
        whether it is worth reading again."""
        if self.wake_repair is None or value not in self.values:
            return False
        if value != self.requested:
            self.requested = value
            self.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout_at(end_s):
                while self.values.get(value) is False:
                    self._changed.clear()
                    await self._changed.wait()
                return value not in self.values
        return False


def version_records(db: Any, value: ValueId) -> Iterator[tuple[bytes, bytes]]:
    """Yield the `c` and `r` records of a version as LevelDB holds them. Raises plyvel.Error."""
    prefix = index_prefix(value.key)
    start, stop = (prefix + pack_revision(value.revision, sub) for sub in (0, SUB_MAX))
    with db.raw.iterator(start=start, stop=stop, include_value=False, verify_checksums=True) as index:
        events = [event_key_for(record) for record in index]
    for record in (LATEST + value.key, *events):
        raw = db.raw.get(record, verify_checksums=True)
        if raw is not None and head_of(record, raw).startswith(value.header, header_offset(record, raw)):
            yield record, raw


def read_value(db: Any, value: ValueId) -> bytes | None:
    """Return header and value of a version; None if the state lacks it. Raises plyvel.Error."""
    for record, raw in version_records(db, value):
        stored: bytes = db.resolve_stub(record, raw)[header_offset(record, raw) :]
        if value.matches(stored):
            return stored
    return None


def is_damaged(db: Any, value: ValueId) -> bool:
    """Whether the state has a record of this version that cannot be read. Raises plyvel.Error."""
    try:
        for record, raw in version_records(db, value):
            db.resolve_stub(record, raw)
    except ValueDamaged:
        return True
    return False


def replace_value(db: Any, value: ValueId, stored: bytes) -> bool:
    """Point the stubs of a version to a new copy of `stored`. Return False if a flush blocks the write. Call
    this from the applying thread. Raises plyvel.Error."""
    assert value.matches(stored), "the copy was not verified"
    large = {}
    for record, raw in version_records(db, value):
        if is_stub(record, raw) and ValueId.of(record, raw) == value:
            large[record] = head_of(record, raw)[:-HEADER_BYTES] + stored
            db.files.avoid(pointer_of(raw)[0])
    return bool(db.write(db.raw.write_batch(), large, may_inline=False))
