"""Shields the coordinator from corrupt records, and tracks their keys for the operator.

All reads go through `CheckedKV`, so every record that the coordinator sees matches
`coordinator.storage.schema`. A corrupt record is replaced by the schema's fallback value, or omitted if there
is none. However, if the schema marks the record as essential, reading its key or a range of its transaction's
keys raises Unreadable. Wider ranges and the change feed never raise it.

A fallback has the corrupt record's revision, so the next write replaces the record as usual. An omitted
change is delivered as a deletion. Changes under `keys.GROUP` are not validated: they are the bulk of all
changes, and every node would have to decode them.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from coordinator.errors import Unreadable
from coordinator.storage import encoding, keys, schema
from coordinator.storage.kv import KV, Change, Item, Receiver, Write

logger = logging.getLogger(__name__)

TRACKED_MAX: Final = 1_000
"""The most corrupt records that a node tracks. Any more would almost certainly share a cause."""
LOGGED_MAX: Final = 20
"""The limit on corrupt records that a node logs. Each is logged once."""
KEY_CHARS_MAX: Final = 2_000
"""Longer keys are not tracked: the coordinator never writes them, and they would waste memory."""

_IS_SERIALIZABLE: Final = ContextVar("is_serializable", default=False)


class _Corruption(NamedTuple):
    problem: str
    revision: int


class CheckedKV:
    """A `KV` wrapper that validates records. Reads also raise Unreadable."""

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._corrupt: dict[str, _Corruption] = {}
        self.blocked: Counter[str] = Counter()
        """The number of known corrupt essential records, by transaction id."""

    async def unreadable(self) -> dict[str, str]:
        """Return the problem of each key that this node failed to read and that has not changed since."""
        for key, corruption in [*self._corrupt.items()]:
            item = await self._kv.get(key)  # the node does not follow every index
            if item is None or item.revision != corruption.revision:
                self._forget(key)
        return {key: corruption.problem for key, corruption in sorted(self._corrupt.items())}

    def catch_up(self) -> Coroutine[Any, Any, None]:
        return asyncio.sleep(0) if _IS_SERIALIZABLE.get() else self._kv.catch_up()

    def write(self, write: Write) -> Coroutine[Any, Any, int | None]:
        return self._kv.write(write)

    async def get(self, key: str) -> Item | None:
        item = await self._kv.get(key)
        if item is None or (problem := schema.problem(key, item.value)) is None:
            return item
        return await self._substitute(item, problem, is_needed=True)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        found: list[Item] = []
        gid = keys.gid_in(start)
        while True:
            wanted = limit and limit - len(found)
            items = await self._kv.range(start, end, limit=wanted, backwards=backwards)
            for item in items:
                if not (problem := schema.problem(item.key, item.value)):
                    found.append(item)
                elif fallback := await self._substitute(item, problem, is_needed=bool(gid)):
                    found.append(fallback)
            if not limit or len(items) < wanted or len(found) == limit:
                return found
            start, end = (start, items[-1].key) if backwards else (items[-1].key + "\0", end)

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        def forward(changes: Sequence[Change] | None) -> None:
            if changes is None:
                self._corrupt.clear()
                self.blocked.clear()
            receive(changes and self._validate_changes(changes))

        return self._kv.follow(prefix, forward, ignored)

    def _validate_changes(self, changes: Sequence[Change]) -> list[Change]:
        checked = []
        for change in changes:
            key, value, revision = change
            if self._corrupt:
                self._forget_repaired(key)
            if key.startswith(keys.GROUP):
                checked.append(change)
                continue
            problem = schema.problem(key, value) if value is not None else None
            if problem:
                self.remember(key, problem, revision)
            elif value is not None:
                checked.append(change)
                continue
            if kind := schema.kind_of(key):
                checked.append(Change(key, kind.fallback if problem else None, revision))
        return checked

    async def _substitute(self, item: Item, problem: str, *, is_needed: bool) -> Item | None:
        """Return the fallback for a corrupt record, if any. Raises Unreadable, UnknownVersion."""
        if item.key.startswith(keys.GROUP) and (gid := keys.gid_in(item.key)):
            state = await self._kv.get(keys.state_key(gid))
            if state is not None and schema.has_newer_version(state.value):
                encoding.decode_state(gid, state)  # raises
        self.remember(item.key, problem, item.revision)
        kind = schema.kind_of(item.key)
        if kind is not None and kind.is_essential and is_needed:
            raise Unreadable(item.key, problem, item.revision)
        return None if kind is None or kind.fallback is None else item._replace(value=kind.fallback)

    def remember(self, key: str, problem: str, revision: int) -> None:
        if key not in self._corrupt:
            if len(self._corrupt) >= TRACKED_MAX or len(key) > KEY_CHARS_MAX:
                return
            if len(self._corrupt) < LOGGED_MAX:
                logger.warning("cannot read the record %r: %s. Run `quorumlog doctor`", key, problem)
            if gid := _dependent_gid(key):
                self.blocked[gid] += 1
        self._corrupt[key] = _Corruption(problem, revision)

    def _forget_repaired(self, key: str) -> None:
        """Stop tracking the corruption that a change to this key may have repaired."""
        self._forget(key)
        if key.startswith(keys.GROUP) and (gid := keys.gid_in(key)):
            state = keys.state_key(gid)
            if state in self._corrupt and self._corrupt[state].problem == schema.INCOMPLETE:
                self._forget(state)

    def _forget(self, key: str) -> None:
        if self._corrupt.pop(key, None) and (gid := _dependent_gid(key)):
            self.blocked -= Counter([gid])


def _dependent_gid(key: str) -> str | None:
    """Return the id of the transaction that depends on a record, or None."""
    return keys.gid_in(key) if schema.kind_of(key) else None


def incomplete(kv: KV, gid: str, revision: int) -> Unreadable:
    """Return the error for a transaction whose records are individually valid but inconsistent. `revision` is
    the revision of its state."""
    if isinstance(kv, CheckedKV):
        kv.remember(keys.state_key(gid), schema.INCOMPLETE, revision)
    return Unreadable(keys.state_key(gid), schema.INCOMPLETE, revision)


@contextmanager
def serializable_reads() -> Iterator[None]:
    """Make `CheckedKV.catch_up` a no-op, so that reads need no quorum. The block must not write.

    The setting is a context variable, so it covers every read of the request.
    """
    with _IS_SERIALIZABLE.set(True):
        yield
