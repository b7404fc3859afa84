"""A RowMachine's files after kills, power cuts, a full disk and damage."""

import random
import shutil
from contextlib import closing, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pytest

import raft
from raft.replicas.files import Rebuild
from raft.row_machine import refusals
from raft.row_machine.files import BACKUPS_MAX
from raft.storage.disk import OsDisk, OsFile
from raft.testing import check
from tests.raft.row_machine.machines import copy_state, flush, ledger, opened, run, shrink_cache


class OwnMachine(raft.RowMachine):
    """`check` also kills a subclass within its calls."""


def draw_command(rng):
    first, other = rng.randrange(6), rng.randrange(6)
    moves = [["move", first, other, 60], ["sweep", first]]
    return rng.choice([["open", first, first + 2], ["close", first], *moves])


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 20), marks=pytest.mark.slow)], ids=str)
def test_it_passes_the_simulator(seeds):
    kind = OwnMachine if len(seeds) > 1 else raft.RowMachine
    reached = check(lambda _: kind(ledger), draw_command, seeds=seeds, in_second_process=len(seeds) > 1)
    assert reached["snapshots_installed"] and reached["restarts_from_flushed_state"]


@pytest.mark.slow
def test_it_passes_the_simulator_with_a_cache_of_a_few_rows(monkeypatch):
    make = partial(OwnMachine, ledger, **shrink_cache(monkeypatch))
    reached = check(lambda _: make(), draw_command, seeds=range(6), in_second_process=False)
    assert reached["snapshots_installed"] and reached["restarts_from_flushed_state"]


def transfers(rng, accounts, number=20):
    moves = [["move", rng.randrange(accounts), rng.randrange(accounts), 40] for _ in range(number)]
    return [*moves, ["sweep", rng.randrange(accounts)]]


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("seed", range(6))
def test_a_power_cut_loses_nothing_that_was_flushed(tmp_path, monkeypatch, seed):
    """Of the WAL's sectors that were written since it was last synced, any may be lost."""
    options = shrink_cache(monkeypatch) if seed % 2 else {}
    rng, machine = random.Random(seed), opened(tmp_path / "live", **options)
    wal, synced, digests, flushed_index = tmp_path / "live/rows/rows.db-wal", [b""], {0: machine.digest()}, 0
    monkeypatch.setattr(OsFile, "sync_data", lambda file: synced.append(Path(file.path).read_bytes()))
    run(machine, ["open", 0, 300])
    snapshot = machine.open_snapshot()  # which keeps the first checkpoints from doing anything
    for turn in range(12):
        digests[machine.applied_index] = machine.digest()
        run(machine, *transfers(rng, 300))
        machine.finish_write()
        digests[machine.applied_index] = machine.digest()
        if turn % 2:
            flushed_index = machine.flush()
        else:
            machine._replica.database.store_sealed()  # the cut comes before the sync
        if turn == 6:
            snapshot.close()
        cut = shutil.copytree(tmp_path / "live", tmp_path / str(turn))
        data, old = bytearray(wal.read_bytes()), synced[-1]
        for start in range(512, len(data), 512):  # SQLite itself syncs the header
            if rng.random() < 0.05:
                data[start : start + 512] = old[start : start + 512].ljust(512, b"\0")
        (cut / "rows/rows.db-wal").write_bytes(data)
        with closing(opened(cut)) as restarted:
            synced.append(old)  # its own sync does not count
            assert restarted.applied_index >= flushed_index
            assert restarted.digest() == digests[restarted.applied_index]
            assert sum(row["balance"] for row in restarted.state.values()) == 100 * len(restarted.state)


def test_commands_during_each_checkpoint_are_kept_and_the_wal_does_not_grow(tmp_path, monkeypatch):
    rng, machine, plain, sizes = random.Random(0), opened(tmp_path), raft.RowMachine(ledger), []

    def run_on_both(*commands):
        assert repr(run(machine, *commands)) == repr(run(plain, *commands))

    run_on_both(["open", 0, 300])
    monkeypatch.setattr(OsFile, "sync_data", lambda _: len(list(machine.state)))  # a read during each flush
    for turn in range(12):
        machine.finish_write()
        run_on_both(*transfers(rng, 300), ["open", 300 + turn, 302 + turn], ["close", 301 + turn])
        machine.flush()
        run_on_both(*transfers(rng, 300))
        sizes.append((tmp_path / "rows/rows.db-wal").stat().st_size)
    assert sizes[-1] <= 2 * sizes[0] and machine.state == plain.state


@pytest.mark.slow
def test_a_snapshot_has_small_chunks_and_ignores_later_commands(tmp_path):
    sender, receiver = opened(tmp_path / "sender"), opened(tmp_path / "receiver")
    run(sender, ["open", 0, 5000])
    digest, source, sink = sender.digest(), sender.open_snapshot(), receiver.begin_restore()
    run(sender, ["close", 4999])
    flush(sender)
    chunks = list(source.chunks(None))
    assert len(chunks) > 3 and max(len(chunk.data) for chunk in chunks) < raft.SNAPSHOT_CHUNK_BYTES
    assert list(source.chunks(chunks[1].position)) == chunks[2:]
    for chunk in chunks[:-1]:
        sink.write(chunk.data)
    with pytest.raises(ValueError, match="do not match their digest"):
        sink.finish()
    sink.write(chunks[-1].data)
    sink.finish()
    sink.commit()
    receiver.restore(sink, 1)
    assert (receiver.digest(), len(list(receiver.state))) == (digest, 5000)


def test_a_crash_between_the_renames_of_an_installation_leaves_one_of_the_states(tmp_path, monkeypatch):
    sender, rename, indexes = opened(tmp_path / "sender"), OsDisk.rename, []
    run(sender, ["open", 0, 2], ["close", 0])
    for allowed in range(4):
        receiver, renames = opened(tmp_path / str(allowed)), count()
        run(receiver, ["open", 0, 2])

        def failing(*arguments, allowed=allowed, renames=renames):
            if next(renames) == allowed:
                raise KeyboardInterrupt
            rename(*arguments)

        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):
            patch.setattr(OsDisk, "rename", failing)
            copy_state(sender, receiver)
        receiver.close()
        indexes.append(opened(tmp_path / str(allowed)).applied_index)
    assert indexes == [1, 1, 2, 2]


@pytest.mark.parametrize(("kind", "kept"), [("replaced", 1), ("diverged", BACKUPS_MAX)])
def test_the_latest_replaced_states_are_kept_whole(tmp_path, kind, kept):
    sender, receiver = opened(tmp_path / "sender"), opened(tmp_path / "receiver")
    for turn in range(BACKUPS_MAX + 1):
        run(sender, ["open", 0, 1], ["open", 0, 1])
        run(receiver, ["open", 7 + turn, 8 + turn])
        if kind == "diverged":
            receiver._replica.discard(Rebuild("it differs", receiver.applied_index))
        copy_state(sender, receiver)
    backups = sorted((tmp_path / "receiver").glob(f"{kind}-*"))
    assert len(backups) == kept
    shutil.copytree(backups[-1], tmp_path / "look/rows")
    assert list(opened(tmp_path / "look").state) == ["account/0000000", f"account/{7 + BACKUPS_MAX:07}"]


@pytest.mark.parametrize("make", [raft.RowMachine, lambda apply: raft.JsonMachine(apply, {})])
def test_only_a_state_that_has_lagged_makes_room_for_a_snapshot(tmp_path, make):
    machine = make(ledger)
    machine.use_directory(str(tmp_path))
    for name in ("replaced-1-0", "diverged-1-0"):
        (tmp_path / name).touch()
    machine.begin_restore().discard()
    assert [path.name for path in tmp_path.glob("*-1-0")] == ["diverged-1-0"]


def test_a_spill_saves_nothing(tmp_path, monkeypatch):
    machine = opened(tmp_path, **shrink_cache(monkeypatch))
    run(machine, ["open", 0, 2])
    flush(machine)
    run(machine, *(["open", first, first + 10] for first in range(0, 100, 10)))
    database = machine._replica.database
    assert database.has_spilled and database.unsealed_bytes < 5000
    assert machine.flush() == 1 and len(list(machine.state)) == 100
    machine.close()
    assert len(list(opened(tmp_path).state)) == 2


def forgiving(rows, command):
    try:
        return ledger(rows, command)
    except Exception:
        return "caught"


def test_a_full_disk_stops_the_member_and_loses_nothing(tmp_path):
    machine = opened(tmp_path, forgiving)
    run(machine, ["open", 0, 2])
    flush(machine)
    machine._replica.database.write("PRAGMA max_page_count = 20")
    run(machine, ["open", 2, 2000])
    for use in (lambda: flush(machine), lambda: dict(machine.state), lambda: run(machine, ["close", 0])):
        with pytest.raises(raft.StorageError, match="disk is full"):
            use()
    machine.close()
    assert len(opened(tmp_path).state) == 2


@pytest.mark.slow
@pytest.mark.parametrize("apply", [ledger, forgiving])
def test_damage_is_never_the_outcome_of_a_command(tmp_path, apply):
    with closing(opened(tmp_path / "intact")) as machine:
        run(machine, ["open", 0, 200])
        flush(machine)
    data, rng, found = (tmp_path / "intact/rows/rows.db").read_bytes(), random.Random(0), 0
    keys = [at + 13 for at in range(len(data)) if data.startswith(b"account/", at)]
    for number in range(40):
        damaged, path = bytearray(data), tmp_path / f"{number}/rows/rows.db"
        damaged[rng.choice(keys) + rng.choice((0, 0, 13, -14))] ^= 1 << rng.randrange(8)
        path.parent.mkdir(parents=True)
        path.write_bytes(damaged)
        with closing(opened(path.parent.parent, apply)) as machine:
            try:
                results = run(machine, *(["move", account, account, 1] for account in range(200)))
                assert results == [100] * 200
            except raft.StorageError as error:
                assert "is damaged" in str(error) and "What to do: move" in str(error)
                found += 1
    assert found > 10  # the rest has hit stale copies in free space


def test_damage_that_a_snapshot_finds_stops_its_sender(tmp_path):
    with closing(opened(tmp_path)) as machine:
        run(machine, ["open", 0, 2])
        flush(machine)
    path = tmp_path / "rows/rows.db"
    path.write_bytes(path.read_bytes().replace(b"customer 1", b"customer 9"))
    machine = opened(tmp_path)
    for use in (
        lambda: copy_state(machine, opened(tmp_path / "receiver")),
        lambda: run(machine, ["close", 0]),
    ):
        with pytest.raises(raft.StorageError, match="is damaged"):
            use()


def test_an_error_that_is_not_about_the_file_is_no_damage(tmp_path):
    machine = opened(tmp_path)
    machine._replica.database._connection.close()
    with pytest.raises(raft.StorageError, match="cannot be used: ProgrammingError"):
        machine.state.get("a")


def test_a_file_that_is_no_database_is_named_at_startup(tmp_path):
    (tmp_path / "rows").mkdir()
    (tmp_path / "rows/rows.db").write_bytes(b"x" * 4096)
    with pytest.raises(raft.StorageError, match=r"rows\.db is damaged"):
        opened(tmp_path)


def test_neither_kind_of_machine_starts_on_the_state_of_the_other(tmp_path):
    small = raft.JsonMachine(ledger, {})
    small.use_directory(str(tmp_path))
    run(small, ["open", 0, 1])
    small.flush()
    with pytest.raises(raft.StorageError, match="the state of a JsonMachine"):
        opened(tmp_path)
    rows = opened(tmp_path / "other")
    with pytest.raises(raft.StorageError, match="the state of a RowMachine"):
        small.use_directory(str(tmp_path / "other"))
    with pytest.raises(ValueError):
        copy_state(small, rows)


@pytest.mark.slow
def test_the_oldest_refusals_are_forgotten_and_then_unknown(tmp_path, monkeypatch):
    monkeypatch.setattr(refusals, "RANGES_MAX", 2)
    machine = opened(tmp_path)
    for _ in range(35):  # three ranges of 128 leave the record of the latest 4,096
        run(machine, ["open", 0, 0], *[["bad"]] * 128)
    answers = [machine._replica.is_refused(raft.Command(index, 1, b"[]")) for index in (1, 2, 130, 131)]
    assert answers == [None, None, False, True]
