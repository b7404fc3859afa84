"""The store gives the answers of the naive model: to any requests, in any groups, with restarts and crashes
between."""

import asyncio
import shutil
import tempfile
from pathlib import Path
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from kvstore import store as store_module
from kvstore.errors import ApiError
from kvstore.mvcc import compaction, deletes, history
from kvstore.mvcc.keys import (
    EVENT,
    INDEX,
    INDEX_END,
    META_SWEPT,
    REVISION_BYTES,
    index_key,
    key_of_event,
    pack_revision,
    unpack_revision,
)
from kvstore.mvcc.ranges import fill_response
from kvstore.pb.command_pb2 import LeaseCommand, LeaseGrant
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from kvstore.results import DeferredDelete
from kvstore.slices import run_at_once
from kvstore.snapshots.contents import backup_records
from kvstore.store import Store
from kvstore.validation import check_txn
from raft import Command
from tests.kvstore import strategies
from tests.kvstore.model import Model, assert_same
from tests.kvstore.transfer import data_records, install, records
from tests.support.kvstore.files import copy_state
from tests.support.kvstore.helpers import ask, outcome, written_revision
from tests.support.kvstore.replicas import command_of
from tests.support.kvstore.value_files import collect, with_value_files

SMALL_LIMITS: list[tuple[Any, str, int]] = [
    (deletes, "LARGE_DELETE_KEYS", 1),
    (deletes, "SLICE_KEYS_MAX", 2),
    (deletes, "SCANNED_EVENTS_MAX", 3),
    (history, "VERSIONS_CHUNK", 3),
    (history, "VERSIONS_WALKED_MAX", 2),
    (store_module, "RANGE_TOMBSTONES_MAX", 3),
]


class StoreMachine(RuleBasedStateMachine):
    """`log` is the Raft log: a restarted store gets it again from its applied index on.

    Compacted history is removed in tiny steps between everything else, and its progress must be invisible.
    """

    @initialize()
    def start(self) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="store-model-"))
        self.life = 0
        self.log: list[Command] = []
        self.model = Model()
        self.store = Store(str(self.root / "0"))
        self.loop = asyncio.new_event_loop()
        self.slice_events_max = compaction.SLICE_EVENTS_MAX
        compaction.SLICE_EVENTS_MAX = 3  # so that a removal has a middle
        # So that every range delete uses a range tombstone, and often overlaps unfinished ones.
        self.limits = [(module, name, getattr(module, name)) for module, name, _ in SMALL_LIMITS]
        for module, name, limit in SMALL_LIMITS:
            setattr(module, name, limit)
        self.late: dict[DeferredDelete, int] = {}

    def teardown(self) -> None:
        compaction.SLICE_EVENTS_MAX = self.slice_events_max
        for module, name, limit in self.limits:
            setattr(module, name, limit)
        if hasattr(self, "store"):
            self.store.close()
            self.loop.close()
            shutil.rmtree(self.root)

    @rule()
    def use_value_files(self) -> None:
        self.loop.run_until_complete(collect(with_value_files(self.store)))

    @rule(requests=st.lists(strategies.writes(), min_size=1, max_size=6), gap=st.integers(0, 2))
    def apply_group(self, requests: list[Any], gap: int) -> None:
        """Commands of a group see the earlier ones. `gap`: entries between them that are no commands."""
        first = self.log[-1].index + 1 + gap if self.log else 1 + gap
        group = [Command(first + i, 7, command_of(request)) for i, request in enumerate(requests)]
        self.log += group
        results = self.store.apply(group, group[-1].index)
        for request, result in zip(requests, results, strict=True):
            expected = self.expect(request)
            assert_same(self.outcome(result), expected)
            if isinstance(result, DeferredDelete):
                self.late[result] = expected.deleted

    @rule(
        before=st.lists(strategies.puts(), max_size=2),
        request=st.one_of(strategies.deletes(), strategies.txns()),
        steps=st.integers(1, 6),
        crashes=st.booleans(),
    )
    def apply_with_pauses(self, before: list[Any], request: Any, steps: int, crashes: bool) -> None:
        """At a yield point, the state is exactly that before the command. After a crash there, it is as if
        the command had never started, although a part of it is on disk."""
        first = self.log[-1].index + 1 if self.log else 1
        requests = [*before, request]
        group = [Command(first + i, 7, command_of(each)) for i, each in enumerate(requests)]
        expected = [self.expect(each) for each in requests]
        work = self.store.apply_sliced(group, group[-1].index)
        try:
            for _ in range(steps):
                next(work)
                self.in_a_pause(group)
            if crashes:
                work.close()
                self.store.flush()
                self.reopen_after_crash()
                group = [command for command in group if command.index > self.store.applied_index]
                work = self.store.apply_sliced(group, first + len(requests) - 1)
            while True:
                next(work)
        except StopIteration as stop:
            results = stop.value
        self.log += [Command(first + i, 7, command_of(each)) for i, each in enumerate(requests)]
        for result, each in zip(reversed(results), reversed(expected), strict=False):
            assert_same(self.outcome(result), each)

    @rule(puts=st.lists(strategies.puts(), max_size=9), plain=st.lists(strategies.puts(), max_size=2))
    def end_a_lease(self, puts: list[Any], plain: list[Any]) -> None:
        """Its keys are deleted at once. The next lease has the same id, and may have the same keys."""
        for put in puts:
            put.lease = 0 if put.ignore_lease else strategies.LEASE
        grant = LeaseCommand(grant=LeaseGrant(id=strategies.LEASE, ttl_s=9))
        end = LeaseCommand(revoke=strategies.LEASE)
        first = self.log[-1].index + 1 if self.log else 1
        group = [
            Command(first + i, 7, command_of(each))
            for i, each in enumerate([grant, *puts, *plain, end, grant])
        ]
        self.log += group
        results = self.store.apply(group, group[-1].index)
        self.model.leases.add(strategies.LEASE)
        for put, result in zip([*puts, *plain], results[1:], strict=False):
            assert_same(self.outcome(result), self.expect(put))
        assert results[-2] == self.model.end_lease(strategies.LEASE)
        self.model.leases.add(strategies.LEASE)

    def in_a_pause(self, group: list[Command]) -> None:
        """The store shows exactly what it has applied up to its applied index."""
        done = [command for command in group if command.index <= self.store.applied_index]
        twin = Store(str(self.root / "twin"))
        for command in [*self.log, *done]:
            twin.apply([command], command.index)
        assert self.hashes() == [self.loop.run_until_complete(twin.hash_all()), self.kv_hash(twin)]
        install(twin, self.store)  # nothing of the command under way goes along
        assert self.hashes() == [self.loop.run_until_complete(twin.hash_all()), self.kv_hash(twin)]
        assert records(twin) == records(self.store)
        twin.close()
        shutil.rmtree(self.root / "twin")
        self.store.sweep_slice()

    def outcome(self, result: object) -> Any:
        """A put without prev_kv returns only its revision, and the count of a large delete comes later."""
        if isinstance(result, int):
            response = PutResponse()
            response.header.revision = result
            return response
        if isinstance(result, DeferredDelete):
            deleted = self.loop.run_until_complete(self.store.deleted(result))
            answer = DeleteRangeResponse(deleted=deleted)
            answer.header.revision = result.revision
            return answer
        return result

    def kv_hash(self, store: Store) -> Any:
        return self.loop.run_until_complete(store.hash_revisions(0))

    def expect(self, request: Any) -> Any:
        try:
            if isinstance(request, TxnRequest):
                check_txn(request, 100)
            return self.model.write(request)
        except ApiError as error:
            return error

    @rule(back=st.integers(-2, 12))
    def compact(self, back: int) -> None:
        """At a revision at, below, or above what there is; then something else in the same group."""
        revision = self.model.revision - back
        first = self.log[-1].index + 1 if self.log else 1
        requests = [CompactionRequest(revision=revision), PutRequest(key=b"a")]
        group = [Command(first + i, 7, command_of(request)) for i, request in enumerate(requests)]
        self.log += group
        compacted, put = self.store.apply(group, group[-1].index)
        assert_same(compacted, outcome(lambda: self.model.compact(revision)))
        assert_same(self.outcome(put), self.expect(requests[1]))

    @rule(slices=st.integers(1, 3), is_disk_full=st.booleans())
    def remove_some(self, slices: int, is_disk_full: bool) -> None:
        before = self.hashes()
        self.store.report_space(is_short=is_disk_full)
        for _ in range(slices):
            self.store.sweep_slice()
            assert self.hashes() == before
            self.read_every_revision()
        for late, deleted in self.late.items():
            assert self.loop.run_until_complete(self.store.deleted(late)) == deleted
        self.store.report_space(is_short=False)

    @rule()
    def write_down(self) -> None:
        """A backup contains the tombstones that are not written yet, as they will be written. Compacted
        history may disappear meanwhile."""
        before = self.backup_since_compaction()
        while written_revision(self.store) < self.store.revision:
            self.store.sweep_slice()
            assert self.backup_since_compaction() == before

    def backup_since_compaction(self) -> list[Any]:
        first = pack_revision(max(self.store.compact_revision, 0) + 1, 0)
        return [
            (record, value)
            for record, value in self.backup()
            if record != META_SWEPT
            and (not record.startswith((INDEX, EVENT)) or record[-REVISION_BYTES:] >= first)
        ]

    def backup(self) -> list[Any]:
        view = self.store._view()
        found = [record for records in backup_records(view) for record in records]
        view.close()
        assert found == sorted(found)
        return found

    @rule()
    def read_every_revision(self) -> None:
        for revision in range(max(self.model.compacted, 1), self.model.revision + 1):
            request = RangeRequest(key=b"\x00", range_end=b"\x00", revision=revision)
            found = RangeResponse()
            run_at_once(fill_response(found, self.loop.run_until_complete(self.store.range(request))))
            assert_same(found, self.model.read(request))
            for key in strategies.KEYS:
                stored = self.loop.run_until_complete(
                    self.store.range(RangeRequest(key=key, revision=revision))
                )
                assert stored.count == (key in self.model.states[revision])

    @rule()
    def remove_all(self) -> None:
        before = self.hashes()
        while not self.store.is_swept or self.store._range_tombstones:
            self.store.sweep_slice()
        assert self.hashes() == before
        assert old_records(self.store) == self.model.kept()
        # And so does another, which was given every command by itself, with no work between.
        twin = Store(str(self.root / "twin"))
        for command in self.log:
            twin.apply([command], command.index)
        while not twin.is_swept or twin._range_tombstones:
            twin.sweep_slice()
        assert data_records(twin) == data_records(self.store)
        twin.close()
        shutil.rmtree(self.root / "twin")

    def hashes(self) -> Any:
        store = self.store
        return [self.loop.run_until_complete(work) for work in (store.hash_all(), store.hash_revisions(0))]

    @rule(request=strategies.ranges())
    def read(self, request: Any) -> None:
        found = outcome(lambda: self.loop.run_until_complete(ask(self.store, request)))
        assert_same(found, outcome(lambda: self.model.read(request)))

    @rule(request=strategies.read_txns())
    def read_txn(self, request: Any) -> None:
        found = outcome(lambda: self.loop.run_until_complete(self.store.txn(request)))
        assert_same(found, outcome(lambda: self.model.read(request)))

    @rule()
    def flush(self) -> None:
        assert self.store.flush() == self.store.applied_index

    @rule()
    def restart(self) -> None:
        """A clean stop loses nothing: there is nothing to replay."""
        applied_index = self.store.applied_index
        self.store.close()
        self.late.clear()
        self.store = Store(str(self.root / str(self.life)))
        assert self.store.applied_index == applied_index

    @rule()
    def crash(self) -> None:
        """Continue with the files as they are at this moment, including LevelDB's log, then with the log from
        there on. Each command takes effect once, as the hash of the whole history shows."""
        before = self.hashes()
        applied_index = self.store.applied_index
        self.reopen_after_crash()
        assert self.store.applied_index <= applied_index
        again = [command for command in self.log if command.index > self.store.applied_index]
        for command in again:
            self.store.apply([command], command.index)
        if applied_index > self.store.applied_index:
            self.store.apply([], applied_index)
        assert self.hashes() == before

    @rule(own=st.lists(strategies.puts(), max_size=2), crashes=st.booleans())
    def go_on_as_another(self, own: list[Any], crashes: bool) -> None:
        """Send this state to a store that had another one, and continue with that store."""
        before = self.hashes()
        old = self.root / str(self.life)
        self.life += 1
        self.late.clear()
        store = Store(str(self.root / str(self.life)))
        for request in own:
            store.apply([Command(store.applied_index + 1, 1, command_of(request))], store.applied_index + 1)
        install(store, self.store)
        assert records(store) == records(self.store)
        assert store.applied_index == self.store.applied_index
        self.store.close()
        shutil.rmtree(old)
        self.store = store
        if crashes:
            self.reopen_after_crash()
        assert self.hashes() == before

    def reopen_after_crash(self) -> None:
        self.late.clear()
        old = self.root / str(self.life)
        self.life += 1
        new = self.root / str(self.life)
        copy_state(str(old), str(new))
        self.store.close()
        shutil.rmtree(old)
        self.store = Store(str(new))

    @invariant()
    def same_revision(self) -> None:
        if hasattr(self, "store"):
            assert self.store.revision == self.model.revision
            assert self.store.compact_revision == self.model.compacted


def old_records(store: Store) -> set[tuple[bytes, int]]:
    """Return (key, revision) of the history at or below the compact revision. Events and index must agree."""
    bound = pack_revision(max(store.compact_revision, 0) + 1, 0)
    index = {
        (index_key(record[:-REVISION_BYTES]), unpack_revision(record[-REVISION_BYTES:])[0])
        for record in store._db.iterator(start=INDEX, stop=INDEX_END, include_value=False)
        if record[-REVISION_BYTES:] < bound
    }
    events = {
        (key_of_event(event), unpack_revision(record[1:])[0])
        for record, event in store._db.iterator(start=EVENT, stop=EVENT + bound)
    }
    assert index == events
    return index


TestStoreAgainstModel = StoreMachine.TestCase
TestStoreAgainstModel.settings = settings(stateful_step_count=25)
