"""Several stores apply one long random log, each at its own pace, and are compared.

A history is drawn from a seed: the log, and what each member does with it. Members differ in how they group
commands and cut their work into slices, in how far the background work is, in whether their disk is full, and
in when they flush, crash (also at the yield points of a command), restart, and install a snapshot.
Each begins to use value files at a moment of its own.
Long reads, hashes, counts and backups are started, and continue while all that happens.

Every answer is compared with the naive model (tests.kvstore.model), hashes with those of the other members,
and at the end all records with those of a store that was given one command after the other. A backup is
restored and read at each of its revisions.

    python -m tests.soak.differential        runs new seeds
"""

import asyncio
import io
import shutil
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

from kvstore.errors import ApiError
from kvstore.mvcc import hashing, txn
from kvstore.mvcc.deletes import count_deleted
from kvstore.mvcc.keys import FORMAT
from kvstore.mvcc.ranges import fill_response, range_over
from kvstore.mvcc.view import SnapshotView
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
)
from kvstore.results import DeferredDelete
from kvstore.slices import Sliced, run_at_once
from kvstore.snapshots.backup import SnapshotHeader, SnapshotReader
from kvstore.snapshots.contents import backup_records
from kvstore.snapshots.etcd.export import export
from kvstore.snapshots.restore import Base, restore_state
from kvstore.storage import migrations
from kvstore.store import Store, open_or_rebuild
from raft import Command
from tests.kvstore.model import Model, assert_same
from tests.kvstore.random_requests import ALL, Requests
from tests.kvstore.transfer import data_records, install
from tests.support.kvstore.files import copy_state
from tests.support.kvstore.helpers import encode_backup, outcome
from tests.support.kvstore.limits import OF_A_HISTORY, OF_A_MOMENT, draw, limits_restored
from tests.support.kvstore.replicas import command_of
from tests.support.kvstore.value_files import collect, with_value_files

STEPS = 160
HELD_MAX = 6


def _mend_nothing(*state: Any, repair_state: Callable[..., int] = migrations.repair_state) -> int:
    assert not repair_state(*state), "a deletion was lost"
    return 0


class Entry(NamedTuple):
    command: Command
    request: Any
    expected: Any


class Held(NamedTuple):
    """Long work on the state of an earlier moment."""

    view: SnapshotView
    work: Generator[None, None, Any]
    check: Callable[[Any], None]


def everything(revision: int) -> RangeRequest:
    return RangeRequest(key=ALL, range_end=ALL, revision=revision)


class Member:
    def __init__(self, world: History, name: str) -> None:
        self._world = world
        self._random = world.random
        self._name = name
        self._life = 0
        self._held: list[Held] = []
        self._late: dict[DeferredDelete, int] = {}
        """Large deletes, and how many keys they must have deleted."""
        self._open()

    def _open(self) -> None:
        self.store = Store(str(self._world.directory / f"{self._name}-{self._life}"))
        if self._world.has_background:
            self._world.run(self._start())

    async def _start(self) -> None:
        self.store.start()

    # -- applying

    def apply_some(self, entries_max: int | None = None) -> None:
        """Apply the next few commands as a group. Anything may happen in its pauses, even a crash."""
        random = self._random
        todo = [entry for entry in self._world.log if entry.command.index > self.store.applied_index]
        entries = todo[: entries_max or random.choice([1, 1, 2, 3, 8, 40])]
        if not entries:
            return
        crashes_at = random.choice([0, 0, 0, 1, 3, 6, 15])
        work = self.store.apply_sliced([entry.command for entry in entries], entries[-1].command.index)
        pauses = 0
        while True:
            draw(OF_A_MOMENT, random)
            try:
                next(work)
            except StopIteration as stop:
                results = stop.value
                break
            pauses += 1
            if random.random() < 0.5:
                self._act_in_a_pause()
            if pauses == crashes_at:
                work.close()
                if random.random() < 0.7:
                    self.store.flush()
                self.crash()
                return
        for entry, result in zip(entries, results, strict=True):
            assert_same(self._answer(entry, result), entry.expected)

    def _answer(self, entry: Entry, result: Any) -> Any:
        if isinstance(result, int) and isinstance(entry.request, PutRequest):
            answer = PutResponse()
            answer.header.revision = result
            return answer
        if isinstance(result, DeferredDelete):
            self._late[result] = entry.expected.deleted
            if self._random.random() < 0.7:
                self._hold_count(result)
            answer = DeleteRangeResponse(deleted=entry.expected.deleted)
            answer.header.revision = result.revision
            return answer
        return result

    def _act_in_a_pause(self) -> None:
        actions = [
            self.sweep,
            self.sweep,
            self.sweep,
            self.read,
            self.hash,
            self.go_on,
            self.hold,
            self.collect,
        ]
        for _ in range(self._random.randint(0, 4)):
            self._random.choice(actions)()

    # -- reading

    @property
    def _past(self) -> Model:
        return self._world.model.as_of(self.store.revision, self.store.compact_revision)

    def read(self) -> None:
        model = self._past
        request = self._world.requests.beside(self._random, model).read()
        expected = outcome(lambda: model.read(request))
        assert_same(outcome(lambda: self._ask(request)), expected)

    def _ask(self, request: Any) -> Any:
        if isinstance(request, TxnRequest):
            return self._world.run(self.store.txn(request))
        response = RangeResponse()
        run_at_once(fill_response(response, self._world.run(self.store.range(request))))
        return response

    def read_all(self) -> None:
        """Read every revision that exists."""
        model = self._past
        for revision in range(max(model.compacted, 1), model.revision + 1):
            assert_same(self._ask(everything(revision)), model.read(everything(revision)))

    def hash(self) -> None:
        store, world = self.store, self._world
        at = store.revision, store.compact_revision
        found, _ = world.run(store.hash_all())
        world.check_hash(("all", *at), found)
        if store.compact_revision < store.revision:
            revision = self._random.randint(max(store.compact_revision, 0) + 1, store.revision)
            found, _, _ = world.run(store.hash_revisions(revision))
            world.check_hash(("history", revision, store.compact_revision), found)

    def count_deleted(self) -> None:
        for late, deleted in self._late.items():
            under_way = any(tombstone.revision == late.revision for tombstone in self.store._range_tombstones)
            if under_way or late.revision in self.store._deleted:
                assert self._world.run(self.store.deleted(late)) == deleted

    # -- long reads

    def hold(self) -> None:
        """Begin a long read."""
        if len(self._held) > HELD_MAX:
            return
        pick, model, held = self._random.random(), self._past, self.store._view()
        if pick < 0.6:
            request = self._world.requests.beside(self._random, model).read()
            expected = outcome(lambda: model.read(request))
            work = txn.read_txn(held, request) if isinstance(request, TxnRequest) else _ranged(held, request)
            self._held.append(Held(held, work, lambda found: assert_same(found, expected)))
        elif pick < 0.8:
            name = "history", held.revision, held.compact_revision
            work = hashing.hash_revisions(held, held.revision)
            self._held.append(Held(held, work, lambda found: self._world.check_hash(name, found)))
        else:
            check = lambda found: self._world.check_backup(found, model)  # noqa: E731
            self._held.append(Held(held, _backed_up(held), check))

    def _hold_count(self, late: DeferredDelete) -> None:
        for tombstone in self.store._range_tombstones:
            if tombstone.revision == late.revision and tombstone.is_unwritten:
                held = self.store._view()
                check = partial(assert_same, expected=self._late[late])
                self._held.append(Held(held, count_deleted(held, tombstone), check))

    def go_on(self, *, to_the_end: bool = False) -> None:
        """Continue the long reads."""
        for held in list(self._held):
            steps = self._random.randint(0, 6)
            while to_the_end or steps > 0:
                steps -= 1
                draw(OF_A_MOMENT, self._random)
                is_done, found = _step(held.work)
                if is_done:
                    self._held.remove(held)
                    held.view.close()
                    held.check(found)
                    break

    def give_up_reads(self) -> None:
        for held in self._held:
            held.work.close()
            held.view.close()
        self._held.clear()

    # -- the rest of a member's life

    def sweep(self) -> None:
        self.store.report_space(is_short=self._random.random() < 0.5)
        for _ in range(self._random.choice([1, 2, 5, 30])):
            self.store.sweep_slice()

    def sweep_all(self) -> None:
        self.store.report_space(is_short=False)
        while not self.store.is_swept or self.store._range_tombstones:
            self.store.sweep_slice()

    def raise_format(self) -> None:
        with_value_files(self.store)

    def collect(self) -> None:
        if not self._world.has_background and self._random.random() < 0.3:
            self._world.run(collect(self.store))

    def flush(self) -> None:
        self.store.flush()

    def crash(self) -> None:
        """Continue with the files as they are at this moment."""
        self.go_on(to_the_end=True)
        self._late.clear()
        old = self.store
        self._life += 1
        copy_state(old._path, str(self._world.directory / f"{self._name}-{self._life}"))
        old.close()
        shutil.rmtree(old._path)
        self._open()

    def restart(self) -> None:
        self.give_up_reads()
        self._late.clear()
        index = self.store.applied_index
        self.store.close()
        self._open()
        assert self.store.applied_index == index, "a clean stop has lost something"

    def install(self) -> None:
        """Switch to the state of another member, sent with interruptions. Reads under way end on the old
        one."""
        random = self._random
        sender = random.choice(self._world.members).store
        source = random.choice((sender.open_snapshot, sender.open_checkpoint))()
        index = source.index
        if index <= self.store.applied_index:
            source.close()
            return
        sink = self.store.begin_restore()
        position: bytes | None = None
        is_whole = False
        while not is_whole:
            is_whole = True
            for chunk in source.chunks(position):
                if chunk.data:
                    sink.write(chunk.data)
                    position = chunk.position
                draw(OF_A_MOMENT, random)
                if random.random() < 0.3:
                    sender.sweep_slice()
                if random.random() < 0.1:
                    is_whole = False
                    break
        source.close()
        sink.finish()
        sink.commit()
        self._late.clear()
        self._world.run(self._restore(sink, index))
        if random.random() < 0.3:
            self.crash()
        assert self.store.applied_index == index

    async def _restore(self, sink: Any, index: int) -> None:
        self.store.restore(sink, index)

    def compare_with_copy(self) -> None:
        """Send the state to an empty store, which must show the same."""
        if not self.store.applied_index:
            return
        world, path = self._world, self._world.directory / "copy"
        twin = Store(str(path))
        install(twin, self.store)
        for hashes in (Store.hash_all, lambda store: store.hash_revisions(0)):
            assert world.run(hashes(twin)) == world.run(hashes(self.store))
        twin.close()
        shutil.rmtree(path)

    def close(self) -> None:
        self.give_up_reads()
        self.store.close()


def _step(work: Generator[None, None, Any]) -> tuple[bool, Any]:
    """Return whether `work` is done, and its result."""
    try:
        next(work)
    except StopIteration as stop:
        return True, stop.value
    except ApiError as error:
        return True, error
    return False, None


def _ranged(held: SnapshotView, request: RangeRequest) -> Sliced[RangeResponse]:
    response = RangeResponse()
    yield from fill_response(response, (yield from range_over(held, request)))
    return response


def _backed_up(held: SnapshotView) -> Sliced[list[tuple[bytes, bytes]]]:
    records = []
    for found in backup_records(held):
        records += found
        yield
    return records


class History:
    """The log of one seed, its members, and the expected answers."""

    def __init__(self, seed: int, directory: Path) -> None:
        self.random = random = Random(seed)
        self.directory = directory
        self.log: list[Entry] = []
        self.model = Model()
        self.requests = Requests(random, self.model)
        self.has_background = random.random() < 0.5
        """Run the real background work too, with LevelDB's compactions in threads. Then no two runs are the
        same."""
        self._hashes: dict[object, int] = {}
        self._loop = asyncio.new_event_loop()
        draw(OF_A_HISTORY, random)
        draw(OF_A_MOMENT, random)
        self.members: list[Member] = []
        for number in range(random.choice([1, 2, 3])):
            self.members.append(Member(self, f"member-{number}"))

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._loop.run_until_complete(work)

    def propose(self) -> None:
        for _ in range(self.random.choice([1, 2, 4, 10])):
            request = self.requests.write()
            last = self.log[-1].command.index if self.log else 0
            index = last + self.random.choice([1, 1, 1, 1, 2])
            expected = outcome(lambda request=request: self._write(request))  # type: ignore[misc]
            self.log.append(Entry(Command(index, 1 + index // 50, command_of(request)), request, expected))

    def _write(self, request: Any) -> Any:
        if isinstance(request, CompactionRequest):
            return self.model.compact(request.revision)
        return self.model.write(request)

    def check_hash(self, name: object, found: int) -> None:
        """The first member to reach the place `name` tells the others which hash is right."""
        assert found == self._hashes.setdefault(name, found), f"a member has another hash of {name}"

    def check_backup(self, records: list[tuple[bytes, bytes]], model: Model) -> None:
        """Restore the backup, sometimes by way of etcd's format, and read every revision of it."""
        bump = self.random.choice([0, 0, 1000])
        if model.revision == max(model.compacted, 1):
            bump = 0  # that revision may have no event left, and would then count as part of the gap
        header = SnapshotHeader(FORMAT, 1, 1, 1, 1, model.revision, model.compacted, 0)
        data = encode_backup(header, records)
        if model.revision % 2:
            exported = io.BytesIO()
            export(SnapshotReader(io.BytesIO(data), len(data)), exported)
            data = exported.getvalue()
        path = self.directory / "backup"
        summary = restore_state(io.BytesIO(data), len(data), str(path), bump_revision=bump)
        store = open_or_rebuild(str(path), base=Base(summary.digest, bump).packed())
        assert store.revision == model.revision + bump
        for revision in range(max(model.compacted, 1), model.revision + 1):
            found = RangeResponse()
            run_at_once(fill_response(found, self.run(store.range(everything(revision)))))
            found.header.revision -= bump
            assert_same(found, model.read(everything(revision)))
        # Nothing is left that a delete of everything does not meet.
        delete = command_of(DeleteRangeRequest(key=ALL, range_end=ALL))
        store.apply([Command(1, 1, command_of(PutRequest(key=b"a"))), Command(2, 1, delete)], 2)
        assert not self.run(store.range(everything(0))).count
        store.close()
        shutil.rmtree(path)

    def step(self) -> None:
        random = self.random
        member = random.choice(self.members)
        draw(OF_A_MOMENT, random)
        if self.has_background and random.random() < 0.4:
            self.run(asyncio.sleep(random.choice([0, 0.001, 0.005, 0.02])))
        actions: list[tuple[int, Callable[[], None]]] = [
            (14, self.propose),
            (28, member.apply_some),
            (16, member.sweep),
            (10, member.read),
            (6, member.hash),
            (6, member.hold),
            (6, member.go_on),
            (3, member.count_deleted),
            (3, member.compare_with_copy),
            (3, member.flush),
            (5, member.raise_format),
            (6, member.collect),
            (2, member.crash),
            (1, member.restart),
            (3, member.install),
        ]
        [action] = random.choices([action for _, action in actions], [weight for weight, _ in actions])
        action()

    def finish(self) -> None:
        """Bring all members to the end of the log: they must have the same records."""
        last = self.log[-1].command.index if self.log else 0
        for member in self.members:
            while member.store.applied_index < last:
                member.apply_some()
            member.go_on(to_the_end=True)
            member.read_all()
            member.hash()
            member.sweep_all()
            member.hash()
        plain = Member(self, "plain")
        self.members.append(plain)
        for entry in self.log:
            plain.store.apply([entry.command], entry.command.index)
        plain.sweep_all()
        for member in self.members:
            assert data_records(member.store) == data_records(plain.store)

    def close(self) -> None:
        for member in self.members:
            member.close()
        self.run(asyncio.sleep(0))  # lets the cancelled background tasks end
        self._loop.close()


def run_history(seed: int, directory: Path) -> int:
    """Run the history of a seed in the new `directory`; return how many commands it had."""
    with limits_restored(), patch.object(migrations, "repair_state", _mend_nothing):
        world = History(seed, directory)
        try:
            for _ in range(STEPS):
                world.step()
            world.finish()
            return len(world.log)
        except BaseException as error:
            error.add_note(f"history of seed {seed}, {len(world.log)} commands")
            raise
        finally:
            world.close()
