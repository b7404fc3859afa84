"""The journal of a workflow: one sequence of entries, which design/workflows.md describes.

    quorumlog/tx/g/GID/journal/POSITION    the entries that one write has appended, the first at POSITION
    quorumlog/tx/g/GID/event/NAME          a digest of the event with this name, to recognize duplicates
    quorumlog/tx/g/GID/message/ID          the same for the message with this id
    quorumlog/tx/g/GID/sent/NUMBER         the id of a recent message, kept to delete its key later
    quorumlog/tx/g/GID/progress            the latest progress that the function has published
    quorumlog/tx/g/GID/arguments           the arguments of the current run, after `continue_as_new`
    quorumlog/tx/g/GID/parent              the workflow that awaited this one, stored when this one ends
    quorumlog/tx/g/GID/refusal             the class of the refusal that rolled it back, for that parent

Entries are immutable. `Run.length` is their count, and `Run.first` is the position of the first.
"""

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

from coordinator.errors import Unreadable
from coordinator.storage import encoding, keys, records
from coordinator.storage.checked_kv import incomplete
from coordinator.storage.digests import DIGEST_CHARACTERS
from coordinator.storage.kv import KV, prefix_end
from coordinator.transaction import Status, Transaction
from quorumlog._protocol.commands import canonical
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.rewinds import without_void


def chunk_key(gid: str, position: int) -> str:
    """Return the key of the chunk that begins at `position`. Keys sort correctly even beyond eight digits."""
    return (
        f"{keys.group(gid)}journal/{position:08}"
        if position < 99_999_999
        else f"{keys.group(gid)}journal/99999999{position:020}"
    )


def message_key(gid: str, message_id: str) -> str:
    return f"{keys.group(gid)}message/{keys.escape(message_id)}"


def sent_key(gid: str, number: int) -> str:
    return f"{keys.group(gid)}sent/{number}"


def progress_key(gid: str) -> str:
    return keys.group(gid) + "progress"


def arguments_key(gid: str) -> str:
    return keys.group(gid) + "arguments"


def parent_key(gid: str) -> str:
    return keys.group(gid) + "parent"


def refusal_key(gid: str) -> str:
    return keys.group(gid) + "refusal"


def event_key(gid: str, name: str) -> str:
    return f"{keys.group(gid)}event/{keys.escape(name)}"


def event_digest(data: str) -> bytes:
    """Return a hash of a JSON value that does not depend on spaces or on the order of keys."""
    return sha256(canonical(data).encode()).hexdigest()[:DIGEST_CHARACTERS].encode()


async def read(kv: KV, gid: str, start: int, end: int, bytes_max: int) -> tuple[list[dict[str, Any]], int]:
    """Return the entries from `start` up to `end`, and their size. `start` must be where a write began.

    Entries are returned as stored, so a worker also gets fields added by later releases. Reading stops once
    their size reaches `bytes_max`. The caller must have read a `Run` whose length is `end`.
    """
    entries: list[dict[str, Any]] = []
    size = 0
    while start + len(entries) < end and size < bytes_max:
        item = await kv.get(chunk_key(gid, start + len(entries)))
        if item is None:
            state = await kv.get(keys.state_key(gid))
            if state is not None and encoding.seems_unfinished(state.value) and (entries or not start):
                raise incomplete(kv, gid, state.revision)
            break  # the workflow was removed meanwhile, or no chunk begins at `start`
        entries += encoding.decode(item.value)
        size += len(item.value)
    return entries, size


async def read_all(kv: KV, gid: str) -> list[Entry]:
    """Return the whole journal, even if the workflow has ended."""
    prefix = f"{keys.group(gid)}journal/"
    chunks = await kv.range(prefix, prefix_end(prefix))
    return [Entry.from_json(entry) for chunk in chunks for entry in encoding.decode(chunk.value)]


async def parent_of(kv: KV, gid: str) -> str:
    """Return the parent of a workflow that has ended; "" if it had none, or has been removed."""
    item = await kv.get(parent_key(gid))
    return "" if item is None else item.value.decode(errors="replace")


async def refusal_of(kv: KV, ended: Transaction) -> str:
    """Return the class of the refusal that has rolled a workflow back, as its worker encoded it, or ""."""
    is_rolled_back = ended.status is Status.FAILED and not ended.is_stopped
    item = await kv.get(refusal_key(ended.gid)) if is_rolled_back else None
    return "" if item is None else item.value.decode(errors="replace")


class Parents:
    """Determines which finished transactions are still needed by a parent, reading each journal only once.

    A parent that has stopped waiting for a child requests the child's outcome only during a rollback, which
    may happen at any later time. A parent without a worker requests it when it is resumed. Until then, the
    child must not be removed.
    """

    def __init__(self, kv: KV) -> None:
        self._kv = kv
        self._unsettled: dict[str, set[str]] = {}

    async def need(self, finished: Transaction) -> bool:
        """Return whether a transaction has an unfinished parent that has not recorded its outcome."""
        try:
            parent = await parent_of(self._kv, finished.gid) if finished.model == "workflow" else ""
            if parent and parent not in self._unsettled:
                stored = await records.read(self._kv, parent)
                is_finished = stored is None or stored.transaction.status.is_final
                journal = [] if is_finished else await read_all(self._kv, parent)
                self._unsettled[parent] = _unsettled_children(journal)
        except encoding.UnknownVersion, Unreadable:
            return True
        return bool(parent) and finished.gid in self._unsettled[parent]


def _unsettled_children(journal: Sequence[Entry]) -> set[str]:
    """Return the children without an outcome, including those carried over by `continue_as_new`."""
    entries = without_void(journal)
    ended = {entry.id for entry in entries if entry.kind in ("done", "refused", "ended")}
    children = [entry for entry in entries if entry.kind == "child"]
    carried_over = {entry.name for entry in entries if entry.kind == "request" and not entry.id}
    settled = {entry.name for entry in children if entry.id in ended}
    return carried_over.union(entry.name for entry in children) - settled
