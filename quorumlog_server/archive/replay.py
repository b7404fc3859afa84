"""Replays an archive into a scratch store up to a restore point (survey.py), and saves it as a backup."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import BinaryIO, Final

from kvstore.auth.checked import only_if, split_checked
from kvstore.batches import encode_batch, split_batch
from kvstore.commands import KIND_BYTES, CommandKind, encode_command
from kvstore.mvcc.sessions import split_tags, wrap_in_session
from kvstore.pb.archive_pb2 import ArchiveRecord
from kvstore.pb.command_pb2 import LeaseCommand, Leases, SessionCommand
from kvstore.snapshots.progress import OnProgress
from kvstore.store import Store
from quorumlog_server.archive.files import BASE, ArchiveRefused, File, FileDamaged
from quorumlog_server.archive.survey import Plan, Survey
from raft import Command

_BATCHES: Final = (CommandKind.PUTS, CommandKind.TXNS, CommandKind.WRITES)
_GARBAGE_BYTES_MIN: Final = 16 * 1024 * 1024
"""The replay waits for the collector once the garbage exceeds both this size and the live state."""
_POLL_S: Final = 0.001


class _Replayed(Command):
    __slots__ = ()
    is_awaited = False


def save(
    survey: Survey,
    revision: int | None,
    work: str,
    target: BinaryIO,
    on_progress: OnProgress,
) -> None:
    """Write a backup of the restore point in `survey`, stopping at the write that produces `revision`, if
    given. `work` is an empty scratch directory. Raises ArchiveRefused, FileDamaged, StateError, OSError."""
    assert survey.plan is not None
    moment = survey.plan.moment
    header = moment.base.header()
    assert header is not None
    segments = [file for file in survey.files if file.kind != BASE and file.number >= moment.base.number]
    plan = survey.plan

    async def run() -> None:
        with closing(Store(work, base=header.restored_from)) as store:
            _load(store, moment.base, header.index, on_progress)
            store.client_activity = lambda: -store.applied_index  # no activity: background work never pauses
            store.start()
            record, labels = await _replay(store, segments, plan, revision, header.labels, on_progress)
            last = record or header
            if revision not in (None, store.revision):
                raise ArchiveRefused(f"the archive ends at revision {store.revision}, short of {revision}")
            policy = last.ack_policy if last.HasField("ack_policy") else None
            size_bytes = moment.base.size_bytes() + store.written_bytes  # an estimate
            pieces = store.backup(survey.cluster_id, 0, moment.time_ms, ack_policy=policy, labels=labels)
            async for piece in pieces:
                target.write(piece)
                on_progress("saving", min(target.tell() / size_bytes, 1.0))

    asyncio.run(run())


def _load(store: Store, base: File, index: int, on_progress: OnProgress) -> None:
    sink, size_bytes, read_bytes = store.begin_restore(), base.size_bytes(), 0
    try:
        for chunk in islice(base.payloads(), 1, None):
            sink.write(chunk)
            read_bytes += len(chunk)
            on_progress("loading", read_bytes / size_bytes)
        sink.finish()
    except ValueError as error:
        raise ArchiveRefused(f"{base.name} does not hold a valid state: {error}") from None
    sink.commit()
    store.restore(sink, index)


async def _replay(
    store: Store, segments: list[File], plan: Plan, revision: int | None, labels: str, on_progress: OnProgress
) -> tuple[ArchiveRecord | None, str]:
    """Replay the planned commands. Return the last record used, and the members' labels at that point."""
    start, end = store.applied_index, max(plan.moment.log_index, plan.through)
    records, record = _records_after(start, segments), None
    while store.applied_index < end:
        record = next(records)
        labels = record.labels if record.HasField("labels") else labels
        commands = [_Replayed(c.index, c.term, c.data) for c in record.commands if c.index > start]
        if revision is not None and record.index > plan.moment.log_index:
            if _apply_until(store, commands, revision):
                break
            commands = []
        store.apply(commands, record.index)
        if record.revision not in (0, store.revision):
            raise ArchiveRefused(
                f"replay reached revision {store.revision} at log entry {record.index}, where the cluster "
                f"had {record.revision}"
            )
        if store.flush_wanted():
            store.flush()
        await _reclaim_space(store)
        on_progress("replaying", (record.index - start) / (end - start))
    return record, labels


async def _reclaim_space(store: Store) -> None:
    """Wait for the background work, so that compacted history does not fill the scratch directory."""

    async def wait_while(is_busy: Callable[[], bool]) -> None:
        while is_busy():
            await asyncio.sleep(_POLL_S)
            store.apply([], store.applied_index)  # raises if the background work failed

    has_compacted = not store.is_swept
    await asyncio.sleep(0)
    await wait_while(lambda: not store.is_swept)
    if has_compacted and (usage := store.usage()).garbage_bytes > max(usage.in_use_bytes, _GARBAGE_BYTES_MIN):
        store.reclaim_soon()
        await wait_while(lambda: store.is_reclaiming)


def _records_after(index: int, segments: list[File]) -> Iterator[ArchiveRecord]:
    """Yield the records that continue the log after `index`. Raises ArchiveRefused when they run out."""
    for file in segments:
        with suppress(FileDamaged):  # the next segment may repeat the lost records
            if (header := file.header()) is None or header.index > index:
                break
            for record in map(ArchiveRecord.FromString, islice(file.payloads(), 1, None)):
                if record.index > index:
                    index = record.index
                    yield record
    raise ArchiveRefused(f"the archive has changed, and is missing the log entries after {index}")


def _apply_until(store: Store, commands: list[_Replayed], revision: int) -> bool:
    """Apply one write at a time. Stop and return True when the store reaches `revision`."""
    for command in commands:
        for data in single_writes(command.data):
            # The entry counts as applied only after its last write.
            store.apply([_Replayed(command.index, command.term, data)], command.index - 1)
            if store.revision >= revision:
                return True
    return False


def single_writes(command: bytes) -> Iterator[bytes]:
    """Split a command into equivalent commands that each produce at most one revision."""
    precondition, inner = split_checked(command)
    kind, body = inner[0] if inner else 0, inner[KIND_BYTES:]
    if precondition is not None:
        yield from (only_if(precondition, write) for write in single_writes(inner))
    elif kind in _BATCHES:
        yield from (encode_batch(CommandKind(kind), [write]) for write in split_batch(inner))
    elif kind == CommandKind.SESSION:
        session = SessionCommand.FromString(body)
        for tag, write in zip(split_tags(session.tags), single_writes(session.command), strict=True):
            yield wrap_in_session([tag], write)
    elif kind == CommandKind.LEASE and (expired := LeaseCommand.FromString(body).expire.ids):
        for lease_id in expired:
            single = LeaseCommand(expire=Leases(ids=[lease_id]))
            yield encode_command(CommandKind.LEASE, single.SerializeToString())
    else:
        yield command
