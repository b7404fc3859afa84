"""The read side of the store, and how it handles storage failures.

Reads
    The latest versions of a few keys are read synchronously, with point lookups. Every other read runs on a
    point-in-time view, in slices between which the event loop runs. A read finishes on the database on which
    it started, even if a snapshot replaces the state meanwhile.

When a value in a value file is damaged
    The value is listed in `damage`, and only the reads that need it are affected. Asynchronous reads wait
    briefly for the repair (kvstore.tasks.state_repair). Other reads raise ValueUnavailable.

When LevelDB's files turn out to be corrupt
    At open: StateCorrupt. While running: the store leaves a marker, raises the failure at every later call,
    and calls `on_failure` so that the process exits: it must not answer from a state that it cannot read. The
    next start rebuilds the state (`kvstore.store.open_or_rebuild`).
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial

from kvstore import accelerated
from kvstore.auth.state import Auth
from kvstore.errors import (
    BACKUP_ABORTED,
    COMPACTED,
    HASH_ABORTED,
    SERVER_STOPPED,
    STATE_LOST,
    STATE_REPLACED,
    ApiError,
    Code,
    Fault,
    applied_fault,
)
from kvstore.key_ranges import prefix_range
from kvstore.mvcc import kept_deletes, leases, txn
from kvstore.mvcc.compaction import events_begin, swept_end
from kvstore.mvcc.deletes import count_deleted
from kvstore.mvcc.hashing import hash_all, hash_revisions
from kvstore.mvcc.history import events_after, lookup
from kvstore.mvcc.keys import (
    FORMAT,
    FORMAT_WITH_AUTH,
    FORMAT_WITH_LEASES,
    FORMAT_WITH_VALUE_FILES,
    HEADER_BYTES,
    INDEXED,
    LATEST,
    META_MEMBER,
    Span,
    request_span,
)
from kvstore.mvcc.known_keys import load_batch
from kvstore.mvcc.pages import PageCache
from kvstore.mvcc.range_tombstones import RangeTombstone, is_deleted
from kvstore.mvcc.ranges import RangeResult, check_revision, range_over
from kvstore.mvcc.response_limits import ResponseShare
from kvstore.mvcc.scans import ALL, Record
from kvstore.mvcc.stubs import STUB_MIN, head_of
from kvstore.mvcc.view import KnownKeys, Overlay, SnapshotView
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.pb.rpc_pb2 import RangeRequest, TxnRequest, TxnResponse
from kvstore.results import DeferredDelete
from kvstore.slices import Sliced, run_in_background, run_sliced
from kvstore.snapshots import queries
from kvstore.snapshots.backup import SnapshotHeader, snapshot_end, snapshot_pieces
from kvstore.snapshots.checkpoint import CheckpointSource
from kvstore.snapshots.contents import BackgroundHash, backup_records
from kvstore.snapshots.records import pack_records
from kvstore.snapshots.shared_values import share_values
from kvstore.snapshots.source import StateSource, gather_records
from kvstore.storage import leveldb, plyvel
from kvstore.storage.damage import Damage, ValueDamaged, ValueId, is_damaged, read_value
from kvstore.storage.database import Database
from kvstore.storage.errors import StateCorrupt, StateError, reason_of, state_failed
from kvstore.storage.value_files import ValueFiles
from raft import SnapshotSource

logger = logging.getLogger(__name__)

KEY_LOADING_SHARE = 0.2
"""Share of the loop's time for loading the key index. Requests are slower until it is loaded."""

SMALL_RANGE_KEYS = 128
"""Maximum number of keys that the compiled code returns for a range."""

REPAIR_WAIT_S = 2.0
"""How long a read waits for corrupt values to be repaired (a backup waits this long per value). A repair
takes a few round trips."""


class ValueUnavailable(ApiError):
    """A request needs a value that is corrupt on this member. Nothing was changed."""

    def __init__(self, value: ValueId) -> None:
        text = f"the value of revision {value.revision} is damaged on this member, use another one or retry"
        super().__init__(Code.UNAVAILABLE, f"etcdserver: {text}", retryable=True)
        self.value = value


class State(ABC):
    """The read-only base class of Store. Everything that changes the state is in Store."""

    __slots__ = ("__dict__", "__weakref__", "applied_index", "auth", "base", "compact_revision", "revision")
    """Hot-path attributes use slots for speed."""

    applied_index: int
    revision: int
    """The revision of the last change."""
    compact_revision: int
    """History below this revision is gone; -1 before the first compaction (as in etcd)."""
    base: bytes
    """The backup that this state was restored from (`mvcc.keys.META_BASE`); empty if it was not."""

    def __init__(self, path: str, database: Database) -> None:
        self._path = path
        self.damage = Damage()
        self._use(database)
        self.is_lost = False
        """Whether the state is missing and the log cannot rebuild it. Reads and writes are refused until a
        snapshot from another member replaces it."""
        self._failure: StateError | None = None
        self._closed = False
        self.on_failure: Callable[[StateError], None] | None = None
        """Called once, on any thread, when the state becomes unusable. The process must then exit."""
        self._deleted: dict[int, int] = {}
        """Key counts of recent large deletes whose tombstones are all written, by revision."""
        self._full_scans: set[SnapshotView] = set()  # for backups, hashes and estimates
        self.format_obstacle: str | None = None
        """Why this member lacks space for the newest format, as determined by kvstore.tasks.features."""
        self.fits_newest_format = False
        """Whether this member is known to have space for the newest format."""
        self.client_activity: Callable[[], int] = lambda: 0
        """Returns a counter that increases with client requests."""

    def activity(self) -> int:
        """Return a number that changes while this member serves clients, or any member takes writes."""
        return self.client_activity() + self.applied_index

    def _use(self, database: Database) -> None:
        self._database = database
        self._db = database.level_db
        self.damage.clear()
        metadata = database.metadata
        self.applied_index = metadata.applied_index
        self._applied_term = metadata.applied_term
        self.revision = metadata.revision
        self.compact_revision = metadata.compact_revision
        self._swept = metadata.swept
        self._range_tombstones: list[RangeTombstone] = list(metadata.range_tombstones)
        self.base = metadata.base
        self.format = metadata.format
        """The format of the state (`mvcc.keys.META_FORMAT`), which decides where new values are stored."""
        self.alarms = metadata.alarms
        """The alarms that clients have activated."""
        self.auth = Auth(metadata.auth_record)
        self.leases = database.leases
        self.sessions = database.sessions
        self._pages = PageCache()
        self._delayed: Overlay | None = None
        """Changes from recent command groups that have not been written to LevelDB yet."""
        self._written_index = metadata.applied_index
        """The applied index as written to LevelDB."""
        self._published: list[bytes] | None = None
        """Cache of the members' published attributes, which background tasks poll; None if invalidated."""

    @abstractmethod
    def finish_write(self) -> None:
        """Write all applied changes to LevelDB. Raises ApiError, StateError."""

    @property
    def events_begin(self) -> int:
        """The oldest revision whose events are all retained: the compact revision, or the next one. Raises
        ApiError, StateError."""
        begin = events_begin(self._swept, self.compact_revision)
        if begin == self.compact_revision:
            return begin
        with _Reading(self) as view:
            return self.compact_revision if kept_deletes.are_complete(view, self._swept) else begin

    def size_bytes(self) -> int:
        return self._database.size_bytes()

    def table_file_bytes(self) -> int:
        """Return the size of LevelDB's table files, including output of a running compaction."""
        return leveldb.directory_bytes(self._database.slot, leveldb.TABLE_SUFFIX)

    @property
    def is_swept(self) -> bool:
        """Whether all history that the last compaction discards has been physically removed."""
        return self._swept >= swept_end(self.compact_revision)

    # -- reads --------------------------------------------------------------------------------------------

    def get_nowait(self, key: bytes) -> bytes | None:
        """Return header and value of a key's newest version (see kvstore.mvcc.keys), or None."""
        if self._failure is not None or self._closed or self.is_lost:  # inlined: this is the hot path
            self._check_usable()
        record = LATEST + key
        delayed = {} if self._delayed is None else self._delayed.pending
        known = self._database.known_keys
        try:
            if record in delayed:
                stored = delayed[record]
            elif known is not None and known.is_complete and known.head(record) is None:
                return None  # LevelDB would search every level, and compact the tables that it often searches
            else:
                known = known if self._db.files.sizes else None
                stored = (known and known.stub(record)) or self._db.raw.get(record, verify_checksums=True)
            if stored is not None and stored >= STUB_MIN:
                stored = self._db.resolve_stub(record, stored)
        except plyvel.Error as error:
            raise self._failed(error, self._database) from error
        if self._range_tombstones and stored is not None:
            if is_deleted(self._range_tombstones, record, stored):
                return None
        return stored

    def prefetch(self, key: bytes, range_end: bytes = b"", limit: int = 0) -> None:
        """Start loading the large values of a key, or of the first keys of a range, from disk.

        Reads block the loop. A request that has to wait for other members anyway calls this first, so that
        its disk I/O overlaps with the wait and with other requests.
        """
        known, files = self._database.known_keys, self._db.files
        if known is None or not files.sizes or self._closed:
            return
        records = [LATEST + key]
        if range_end:
            count = limit if 0 < limit < SMALL_RANGE_KEYS else SMALL_RANGE_KEYS
            records = known.records(*request_span(key, range_end).latest(), count)
        for record in records:
            if stub := known.stub(record):
                files.prefetch(stub)

    def looks_small(self, request: RangeRequest) -> bool:
        """Whether `range_nowait` can probably serve `request`."""
        known = self._database.known_keys
        if request.revision or known is None or not known.is_complete:
            return False
        if request.count_only or 0 < request.limit <= SMALL_RANGE_KEYS:
            return True
        return known.count(*request_span(request.key, request.range_end).latest()) <= SMALL_RANGE_KEYS

    def range_nowait(self, request: bytes) -> bytes | None:
        """Serve a small serialized RangeRequest at the current revision, returning a headerless
        RangeResponse. Return None if the request needs `range` or may be invalid."""
        if self._failure is not None or self._closed or self.is_lost:
            self._check_usable()
        if accelerated.routines is None or self._range_tombstones:
            return None
        pending = {} if self._delayed is None else self._delayed.pending
        try:
            response: bytes | None = accelerated.routines.read(
                self._db, self._database.known_keys, pending, request
            )
        except ValueDamaged:
            return None  # `range` waits for the repair
        except plyvel.Error as error:
            raise self._failed(error, self._database) from error
        return response

    async def range(
        self,
        request: RangeRequest,
        share: ResponseShare | None = None,
        hidden: Span | None = None,
        page_bytes: int = 0,
    ) -> RangeResult:
        """Read a range at the current revision or at request.revision. Raises ApiError.

        `share`: the response's share of the memory budget for responses. `hidden`: keys to skip.
        `page_bytes`: lets a request with a limit end early, with `more`, at this size.
        """
        return await self.read(lambda view: range_over(view, request, self._pages, share, hidden, page_bytes))

    async def scan(
        self, start: bytes, stop: bytes, limit: int = 0, *, backwards: bool = False, bytes_max: int = 0
    ) -> list[tuple[bytes, bytes]]:
        """Return the keys in [start, stop) with header and value, in order, at most `limit` of them if given.

        `backwards`: begin with the last one. `bytes_max`: if given, end with the item that exceeds this size.

        For callers in this process: unlike `range` it does not count the keys that follow. Raises ApiError.
        """

        def work(view: SnapshotView) -> Sliced[list[tuple[bytes, bytes]]]:
            items: list[tuple[bytes, bytes]] = []
            size_bytes = 0
            latest = view.latest_backwards if backwards else view.latest
            for records in latest(LATEST + start, LATEST + stop, limit or ALL):
                for record, stored in records:
                    items.append((record[len(LATEST) :], stored))
                    size_bytes += len(record) - len(LATEST) + len(stored)
                    if len(items) == limit or 0 < bytes_max < size_bytes:
                        return items
                yield
            return items

        return await self.read(work)

    async def events_after(
        self, after: int, is_wanted: Callable[[bytes], object]
    ) -> tuple[list[tuple[bytes, bytes]], int]:
        """Return the next events after revision `after` (`r` records, see kvstore.mvcc.keys) whose keys
        satisfy `is_wanted`, and the revision up to which the list is complete. Raises ApiError (COMPACTED if
        some of the events are no longer retained), RevisionSkipped or RevisionTooLarge."""

        def work(view: SnapshotView) -> Sliced[tuple[list[Record], int]]:
            if after + 1 < self.events_begin:
                raise COMPACTED.error()
            return events_after(view, after, is_wanted)

        return await self.read(work)

    def stored_before(self, key: bytes, revision: int) -> bytes | None:
        """Return header and value of `key` just before `revision`, or None if the key did not exist or that
        version has been removed by compaction."""
        with _Reading(self) as view:
            return lookup(view, key, revision - 1)

    async def txn(self, request: TxnRequest, share: ResponseShare | None = None) -> TxnResponse:
        """Run a read-only txn (`validation.is_read_only`). `share`: as in `range`. Raises ApiError."""
        return await self.read(lambda view: txn.read_txn(view, request, share))

    async def leased_keys(self, lease_id: int) -> list[bytes]:
        """Return the keys attached to a lease, in order. Raises ApiError."""
        return await self.read(lambda view: leases.keys_of(view, lease_id))

    async def deleted(self, delete: DeferredDelete) -> int:
        """Return the number of keys that a deferred delete removed. Raises ApiError with `applied="yes"`."""
        try:
            for tombstone in self._range_tombstones:
                if tombstone.revision == delete.revision and tombstone.is_deferred:
                    if not tombstone.is_unwritten:
                        return tombstone.count
                    return await self.read(partial(count_deleted, deleted=tombstone))
            if delete.revision in self._deleted:
                return self._deleted[delete.revision]
            raise STATE_REPLACED.error()
        except (ApiError, StateError) as error:
            reason = error.message if isinstance(error, ApiError) else SERVER_STOPPED.message
            text = f"the keys were deleted, but the count is unknown: {reason} (revision {delete.revision})"
            raise applied_fault(text) from error

    def published_members(self) -> Mapping[int, PublishRequest]:
        """Return the attributes that members have published, by member id."""
        self._check_usable()
        if self._published is None:
            with _Reading(self) as view:
                self._published = [value for _, value in view.items(*prefix_range(META_MEMBER))]
        return {record.member_id: record for record in map(PublishRequest.FromString, self._published)}

    async def hash_revisions(self, revision: int) -> tuple[int, int, int]:
        """Return (hash of the retained history up to `revision`, current revision, compact revision).
        `revision` 0: the current revision.

        The hash is equal on members that have applied that revision and have the same compact revision,
        regardless of their sweep progress. Raises ApiError for future and compacted revisions.
        """

        def work(view: SnapshotView) -> Sliced[tuple[int, int, int]]:
            check_revision(view, revision)
            hashing = hash_revisions(view, revision or view.revision)
            checksum = yield from self._full_scan(view, hashing, HASH_ABORTED)
            return checksum, view.revision, view.compact_revision

        return await self.read(work)

    async def hash_all(self) -> tuple[int, int]:
        """Return (hash of all records that members have in common, revision)."""

        def work(view: SnapshotView) -> Sliced[tuple[int, int]]:
            checksum = yield from self._full_scan(view, hash_all(view), HASH_ABORTED)
            return checksum, view.revision

        return await self.read(work)

    def hash_in_background(self) -> asyncio.Task[int]:
        """Start hashing all records as they are now, in a small share of the loop's time.

        The task returns the hash of `hash_all`. It may raise ApiError and StateError.
        """
        reading = ExitStack()
        view = reading.enter_context(_Reading(self))

        async def work() -> int:
            with reading:
                return await run_in_background(self._full_scan(view, hash_all(view), HASH_ABORTED))

        task = asyncio.create_task(work())
        task.add_done_callback(lambda _: reading.close())  # it may have been cancelled before it began
        return task

    async def _scan_in_background[T](self, work: Callable[[SnapshotView], Sliced[T]]) -> T:
        with _Reading(self) as view:
            return await run_in_background(self._full_scan(view, work(view), HASH_ABORTED))

    async def load_key_index(self) -> None:
        """Load the key index in the background (kvstore.mvcc.known_keys)."""
        known = self._database.known_keys
        if known is not None and not known.is_complete:
            with suppress(ApiError, StateError):
                await run_in_background(self._load_keys(known), KEY_LOADING_SHARE)

    def _load_keys(self, known: KnownKeys) -> Sliced[None]:
        for start, stop in INDEXED:
            while start < stop and known is self._database.known_keys and not known.has_overflowed:
                with _Reading(self) as view:
                    start = load_batch(known, view, start, stop)
                yield
        if known is self._database.known_keys:
            known.finish_loading()

    # -- the whole state: backups, and snapshots for other members ----------------------------------------

    async def backup(
        self,
        cluster_id: int,
        member_id: int,
        time_ms: int,
        *,
        has_footer: bool = False,
        ack_policy: str | None = None,
        labels: str = "",
    ) -> AsyncGenerator[bytes]:
        """Yield the current state, in the format of kvstore.snapshots.backup, piece by piece.

        Each piece, which may be empty, is produced on demand in one short step. The caller must yield to the
        event loop between pieces, and close the generator: until then it pins LevelDB's tables.

        `has_footer`: add etcd's footer. `ack_policy`: see `SnapshotSummary`. `labels`: from `labels_text`.
        """
        awaited: list[ValueId] = []
        with _Reading(self) as view:
            records = backup_records(view.keeping_stubs(), cluster_id, ack_policy, labels)
            if self.format == FORMAT_WITH_VALUE_FILES:
                backup_format, records = self.format, share_values(view, records)
            else:
                backup_format = (
                    FORMAT_WITH_AUTH if self.auth.record else FORMAT_WITH_LEASES if self.leases else FORMAT
                )
            header = SnapshotHeader(
                backup_format,
                cluster_id,
                member_id,
                self.applied_index,
                self._applied_term,
                self.revision,
                self.compact_revision,
                time_ms,
            )
            pack = partial(self._pack_for_backup, view, self._db.files, awaited)
            digest = BackgroundHash()
            for piece in self._full_scan(view, snapshot_pieces(header, records, pack), BACKUP_ABORTED):
                yield piece
                await digest.update(piece)
                if awaited:
                    await self.wait_repaired(awaited.pop())
            yield snapshot_end(await digest.finish(), digest.size_bytes, has_footer=has_footer)

    def _pack_for_backup(
        self, view: SnapshotView, files: ValueFiles, awaited: list[ValueId], records: list[Record]
    ) -> Iterator[bytes]:
        """Yield `records` encoded with their values. On a corrupt value, add it to `awaited` and pause by
        yielding b"". Then read it from the current state, since `view` still points to the corrupt copy."""
        if (packed := gather_records(records, files)) is not None:
            yield packed
            return
        expanded = []
        for record, value in records:
            try:
                expanded.append((record, view.expand(record, value)))
            except ValueDamaged as error:
                if self.is_damaged(error.value):
                    self.damage.add(error)
                    awaited.append(error.value)
                    yield b""
                if (stored := self._read_value(error.value)) is None:
                    raise ValueUnavailable(error.value) from error
                expanded.append((record, head_of(record, value)[:-HEADER_BYTES] + stored))
        yield pack_records(expanded)

    def open_checkpoint(self) -> SnapshotSource:
        """Open the files of the current state to send to another member. Raises ApiError, StateError,
        OSError."""
        self._check_usable()
        self.finish_write()  # before the WALs are opened, since a flush may begin a new one at any time
        return CheckpointSource(self._db, self.applied_index, self._view)

    def open_snapshot(self) -> SnapshotSource:
        """Open the records of the current state to send to another member. Raises ApiError, StateError."""
        self._check_usable()
        database = self._database
        return StateSource(
            self._view(), self._db.files, self.format, lambda error: self._read_error(error, database)
        )

    def _full_scan[Part, T](
        self, view: SnapshotView, work: Generator[Part, None, T], abort_fault: Fault
    ) -> Generator[Part, None, T]:
        """Run `work`, a full scan of `view`. Raises `abort_fault` if it is aborted to free disk space."""
        view.ignore_index()  # a hash must notice if LevelDB has lost or gained a record
        self._full_scans.add(view)
        try:
            while True:
                try:
                    part = next(work)
                except StopIteration as stop:
                    result: T = stop.value
                    return result
                yield part
                if view not in self._full_scans:
                    raise abort_fault.error()
        finally:
            self._full_scans.discard(view)

    # -- views of the current state -----------------------------------------------------------------------

    async def read[T](self, work: Callable[[SnapshotView], Sliced[T]]) -> T:
        """Run `work` on a view of the current state, in slices. If it hits a corrupt value that is then
        repaired, run it again on a new view. Raises ApiError."""
        auth, end_s = self.auth, 0.0
        while True:
            try:
                with _Reading(self) as view:
                    return await run_sliced(work(view), self.activity)
            except ValueUnavailable as error:
                end_s = end_s or asyncio.get_running_loop().time() + REPAIR_WAIT_S
                # The caller's permissions were checked for the first view.
                if not await self.damage.wait_repaired(error.value, end_s) or self.auth is not auth:
                    raise

    def _view(self) -> SnapshotView:
        self.finish_write()
        # View and revision are taken without yielding to the loop, so no apply can come between them.
        return self._database.view(
            self.revision,
            self.compact_revision,
            is_swept=self.is_swept,
            range_tombstones=tuple(self._range_tombstones),
        )

    # -- damaged values -----------------------------------------------------------------------------------

    async def wait_repaired(self, value: ValueId) -> bool:
        """Wait briefly for the repair of a value, and return whether it is worth reading again."""
        return await self.damage.wait_repaired(value, asyncio.get_running_loop().time() + REPAIR_WAIT_S)

    async def check_values(self, request: object) -> None:
        """Raise ValueUnavailable if applying `request` may need a corrupt value. Once the request is in the
        log, it can no longer be refused, and all later commands would block behind it."""
        for read in txn.value_reads(request):
            try:
                await self.range(read)
            except ValueUnavailable:
                raise
            except ApiError:
                continue  # other errors are reported when the request is applied

    def is_damaged(self, value: ValueId) -> bool:
        """Whether the state still has a corrupt copy of `value`. Raises ApiError, StateError."""
        with _Reading(self):
            return is_damaged(self._db, value)

    def _read_value(self, value: ValueId) -> bytes | None:
        with _Reading(self):
            return read_value(self._db, value)

    def answer_query(self, query: bytes) -> bytes:
        """Reply to another member (kvstore.snapshots.queries)."""
        with suppress(ApiError, StateError):
            self._check_usable()
            if (index := queries.queried_index(query, queries.HAS_APPLIED)) is not None:
                return queries.YES if self.applied_index >= index else queries.BEHIND
            if (index := queries.queried_index(query, queries.IS_INTACT)) is not None:
                if self.applied_index >= index and not (self.damage.values or self.damage.table_corruption):
                    return queries.YES
            if (value := queries.queried_value(query)) is not None:
                if (stored := self._read_value(value)) is not None:
                    return queries.YES + stored
                if value.revision < self.compact_revision:
                    return queries.COMPACTED
            if query == queries.FITS_NEWEST_FORMAT:
                if self.format == FORMAT_WITH_VALUE_FILES or self.fits_newest_format:
                    return queries.YES
        return queries.NO

    # -- failures -----------------------------------------------------------------------------------------

    def _check_open(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._closed:
            raise SERVER_STOPPED.error()

    def _check_usable(self) -> None:
        self._check_open()
        if self.is_lost:
            raise STATE_LOST.error()

    def mark_corrupt(self, reason: str) -> None:
        """Mark the state as corrupt. The process must then exit, and the next start rebuilds the state."""
        self._corrupt(reason)

    def _corrupt(self, reason: str) -> StateError:
        slot = self._database.slot
        leveldb.mark_corrupt(slot, reason)
        return self._fail(StateCorrupt(slot, reason))

    def _failed(self, error: Exception, database: Database) -> Exception:
        """Handle a LevelDB error in `database` and return the exception to raise. The store fails
        permanently, unless only a single value is corrupt, or `database` has already been replaced."""
        if database is not self._database:
            # A snapshot has replaced it, and the client can retry on the new state.
            logger.warning("failed to read a state that a snapshot has replaced: %s", error)
            return STATE_REPLACED.error()
        if isinstance(error, ValueDamaged):
            self.damage.add(error)
            return ValueUnavailable(error.value)
        if isinstance(error, plyvel.CorruptionError):
            return self._corrupt(reason_of(error))
        # After an I/O error the contents of the disk are unknown. That is no proof of corruption, so no
        # marker is written: the next start discards LevelDB's WAL and replays the Raft log, which recovers
        # from a failed write.
        return self._fail(state_failed(database.slot, error))

    def _read_error(self, error: Exception, database: Database) -> Exception:
        """Return the exception to raise for an `error` during a read of `database`."""
        if isinstance(error, plyvel.Error):
            return self._failed(error, database)
        if isinstance(error, RuntimeError) and self._closed:
            return SERVER_STOPPED.error()  # plyvel raises this if the database is closed during a read
        return error

    def _fail(self, failure: StateError) -> StateError:
        if self._failure is None:
            self._failure = failure
            logger.critical("%s", failure)
            if self.on_failure is not None:
                self.on_failure(failure)
        return failure


class _Reading:
    """A context manager that opens a view of the current state: `with _Reading(state) as view:`. A LevelDB
    error inside the block is handled by `State._failed`. Raises ApiError, StateError.

    `contextmanager` would add a quarter to the time of a small read.
    """

    __slots__ = ("_database", "_state", "_view")

    def __init__(self, state: State) -> None:
        if state._failure is not None or state._closed or state.is_lost:
            state._check_usable()
        self._state = state
        self._database = state._database
        self._view = state._view()

    def __enter__(self) -> SnapshotView:
        return self._view

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._view.close()
        if error is not None and isinstance(error, (plyvel.Error, RuntimeError)):
            translated = self._state._read_error(error, self._database)
            if translated is not error:
                raise translated from error
