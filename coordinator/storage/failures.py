"""The failed attempts of a workflow's steps. They are kept for operators; replay does not depend on them.

    quorumlog/tx/g/GID/failure/STEP/OP/SLOT    one failed attempt
    quorumlog/tx/g/GID/failures                how many of these keys there are

A worker reports a failure as an `error` entry. Failures are not journaled, since a step may keep failing for
weeks. Instead, a step's first failures each get a key, and later failures share a ring of keys. The
coordinator numbers them in the same write as the worker's request, so a retried request counts once and the
count continues across workers. Unreported failures are lost if the worker dies.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, prefix_end
from coordinator.transaction import CallKey
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.limits import MESSAGE_CHARACTERS_MAX, TRACEBACK_CHARACTERS_MAX

FIRST_KEPT: Final = 5
LAST_KEPT: Final = 5
"""How many of the first and the last failures are kept, for each step and each compensation."""
KEYS_MAX: Final = 2_000
"""Beyond this many failure keys in a workflow, each step stores only its last failure, with no traceback."""

FUNCTION: Final = CallKey("", "action")
"""The call key of the workflow's function, whose failure halts the workflow."""


@dataclass(frozen=True, slots=True)
class Failure:
    """A failed attempt of a step, of its compensation, or of the workflow's function."""

    id: str
    op: str
    type: str
    name: str
    """`id`, `op`, `type` and `name` describe the step, which may have no entry in the journal yet."""
    number: int
    """The ordinal of this failure within its step, starting at 1."""
    worker: str
    began_unix_ms: int
    ended_unix_ms: int
    retry_unix_ms: int
    """When the next attempt is due; 0 if there is none."""
    error: str
    """The class of the exception, as `module:name`."""
    message: str
    traceback: str
    same_traceback_as: int = 0
    """Stored instead of `traceback`: the number of an early failure with the same traceback."""

    @property
    def key(self) -> CallKey:
        return CallKey(self.id, self.op)


def key_range(gid: str) -> tuple[str, str]:
    prefix = keys.group(gid) + "failure"
    return prefix, prefix_end(prefix)


async def read(kv: KV, gid: str, step: CallKey | None = None) -> list[Failure]:
    """Return the retained failures of one step or of all steps, in order within each step."""
    prefix = _prefix(gid, step)
    stored = [encoding.decode(item.value) for item in await kv.range(prefix, prefix_end(prefix))]
    found = [
        Failure(**{name: failure[name] for name in Failure.__dataclass_fields__ if name in failure})
        for failure in sorted(stored, key=lambda failure: failure["number"])
    ]
    tracebacks = {(failure.key, failure.number): failure.traceback for failure in found}
    return [
        replace(failure, traceback=tracebacks.get((failure.key, failure.same_traceback_as), ""))
        if failure.same_traceback_as
        else failure
        for failure in found
    ]


def count_key(gid: str) -> str:
    return keys.group(gid) + "failures"


async def error_puts(kv: KV, gid: str, worker: str, entries: Iterable[Entry]) -> dict[str, bytes]:
    """Return the puts that store `error` entries. The caller must make its write conditional on a revision of
    the workflow's state that it read before this call."""
    counter = count_key(gid)
    counter_item = await kv.get(counter)
    key_count = old_key_count = encoding.decode(counter_item.value) if counter_item else 0
    puts: dict[str, bytes] = {}
    failures_by_step: dict[CallKey, list[Failure]] = {}
    for entry in entries:
        step = CallKey(entry.id, "compensate" if entry.type == "undo" else "action")
        if step not in failures_by_step:
            failures_by_step[step] = await read(kv, gid, step)
        failure = _next_failure(step, entry, worker, failures_by_step[step])
        slot = _slot(failure.number)
        if key_count >= KEYS_MAX:
            slot, failure = 0, replace(failure, traceback="", same_traceback_as=0)
        key = f"{_prefix(gid, step)}{slot}"
        key_count += key not in puts and await kv.get(key) is None
        puts[key] = encoding.encode(failure)
        failures_by_step[step].append(failure)
    return puts | ({counter: encoding.encode(key_count)} if key_count != old_key_count else {})


def _next_failure(step: CallKey, entry: Entry, worker: str, earlier: list[Failure]) -> Failure:
    """Return the failure that an entry reports, which is the last of `entry.attempts` failed attempts."""
    traceback = entry.traceback[-TRACEBACK_CHARACTERS_MAX:]
    same = (each.number for each in earlier if each.number <= FIRST_KEPT and each.traceback == traceback)
    duplicate_of = next(same, 0) if traceback else 0
    return Failure(
        *step,
        type=entry.type,
        name=entry.name,
        number=(earlier[-1].number if earlier else 0) + max(entry.attempts, 1),
        worker=worker,
        began_unix_ms=entry.began,
        ended_unix_ms=entry.ended,
        retry_unix_ms=entry.deadline,
        error=entry.error[:MESSAGE_CHARACTERS_MAX],
        message=entry.data[:MESSAGE_CHARACTERS_MAX],
        traceback="" if duplicate_of else traceback,
        same_traceback_as=duplicate_of,
    )


def _slot(number: int) -> int:
    return number if number <= FIRST_KEPT else FIRST_KEPT + 1 + number % LAST_KEPT


def _prefix(gid: str, step: CallKey | None) -> str:
    return f"{keys.group(gid)}failure/" + (f"{keys.escape(step.branch_id)}/{step.op}/" if step else "")
