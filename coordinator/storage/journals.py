"""The journal of a workflow: one sequence of entries, which design/workflows.md describes.

    quorumlog/tx/g/GID/journal/POSITION    the entries that one write has appended, the first at POSITION
    quorumlog/tx/g/GID/event/NAME          a digest of the event with this name, to recognize duplicates
    quorumlog/tx/g/GID/message/ID          the same for the message with this id
    quorumlog/tx/g/GID/sent/NUMBER         the id of a recent message, by which that key is deleted later
    quorumlog/tx/g/GID/progress            what the function has last published
    quorumlog/tx/g/GID/arguments           those of its current run, if it has continued as new
    quorumlog/tx/g/GID/parent              once it has ended: the workflow that waited for it

Entries never change. `Run.length` says how many there are, and `Run.first` at which position they begin.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from coordinator.storage import encoding, keys
from coordinator.storage.checked_kv import incomplete
from coordinator.storage.digests import DIGEST_CHARACTERS
from coordinator.storage.kv import KV, prefix_end
from quorumlog._protocol.commands import canonical
from quorumlog._protocol.entries import Entry


def chunk_key(gid: str, position: int) -> str:
    """Keys sort by their positions, also beyond eight digits."""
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


def event_key(gid: str, name: str) -> str:
    return f"{keys.group(gid)}event/{keys.escape(name)}"


def event_digest(data: str) -> bytes:
    """Return a hash of a JSON value that does not depend on spaces or on the order of keys."""
    return sha256(canonical(data).encode()).hexdigest()[:DIGEST_CHARACTERS].encode()


async def read(kv: KV, gid: str, start: int, end: int, bytes_max: int) -> tuple[list[dict[str, Any]], int]:
    """Return entries from the position `start`, where a write began, up to `end`, and their size.

    They are as stored, so a worker also gets the fields that only a later release knows.
    It stops early once they have `bytes_max`. The caller must have read a `Run` whose length is `end`.
    """
    entries: list[dict[str, Any]] = []
    size = 0
    while start + len(entries) < end and size < bytes_max:
        item = await kv.get(chunk_key(gid, start + len(entries)))
        if item is None:
            state = await kv.get(keys.state_key(gid))
            if state is not None and encoding.seems_unfinished(state.value) and (entries or not start):
                raise incomplete(kv, gid, state.revision)
            break  # the workflow has been removed meanwhile, or no write began at `start`
        entries += encoding.decode(item.value)
        size += len(item.value)
    return entries, size


async def read_all(kv: KV, gid: str) -> list[Entry]:
    """Return the whole journal, also of a workflow that has ended."""
    prefix = f"{keys.group(gid)}journal/"
    chunks = await kv.range(prefix, prefix_end(prefix))
    return [Entry.from_json(entry) for chunk in chunks for entry in encoding.decode(chunk.value)]
