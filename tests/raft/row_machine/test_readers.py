"""`machine.state` shows whole commands, in any thread."""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

import raft
from raft.row_machine import state
from tests.raft.row_machine.machines import copy_state, flush, ledger, opened, run, shrink_cache


def test_a_reader_cannot_change_the_state():
    machine = raft.RowMachine(ledger)
    run(machine, ["open", 0, 1])
    machine.state["account/0000000"]["balance"] = 0
    with pytest.raises(TypeError):
        machine.state["new"] = 1
    assert machine.state["account/0000000"]["balance"] == 100


def test_a_scan_ends_if_its_moment_cannot_be_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(state, "UNDO_BYTES_MAX", 1000)
    machine, sender = opened(tmp_path / "own"), opened(tmp_path / "sender")
    run(machine, ["open", 0, 20])
    early, late = machine.state.scan(), machine.state.scan(after="account/0000015")
    next(early), next(late)
    run(machine, *(["close", number] for number in range(20)))
    with pytest.raises(RuntimeError, match="in pages"):
        next(early)
    assert [next(late)[0], next(late)[0]] == ["account/0000017", "account/0000018"]
    run(sender, ["open", 0, 20])
    copy_state(sender, machine)
    with pytest.raises(RuntimeError, match="changed during iteration"):
        next(late)
    assert not machine._replica.readers.iterations


def test_a_copy_that_a_command_interrupts_fails_only_in_another_thread():
    machine = raft.RowMachine(ledger)
    run(machine, ["open", 0, 2])
    rows = machine.state
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(dict, rows).result() == dict(rows)
        keys, own_keys = thread.submit(list, rows.keys()).result(), list(rows.keys())
        assert thread.submit(rows.get, keys[0]).result()["balance"] == 100
        run(machine, ["move", 0, 1, 5])
        with pytest.raises(RuntimeError, match="changed during iteration"):
            thread.submit(rows.get, keys[1]).result()
        assert thread.submit(rows.get, keys[1]).result()["balance"] == 105
    assert [rows[key]["balance"] for key in own_keys] == [95, 105]


def test_threads_read_whole_commands_beside_writes_flushes_and_snapshots(tmp_path, monkeypatch):
    rng, has_ended = random.Random(0), Event()
    machine, other = opened(tmp_path / "own", **shrink_cache(monkeypatch)), opened(tmp_path / "other")
    run(machine, ["open", 0, 12])

    def read(rows_of):
        totals = set()
        while not (has_ended.is_set() and totals):
            assert machine.state["account/0000003"]["owner"] == "customer 3"
            try:
                totals.add(sum(row["balance"] for row in rows_of(machine.state)))
            except RuntimeError as error:
                assert "changed during iteration" in str(error)
        return totals

    ways = [lambda rows: rows.values(), lambda rows: dict(rows).values(), lambda rows: map(rows.get, rows)]
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    with ThreadPoolExecutor(4) as pool:
        try:
            readers = [pool.submit(read, way) for way in ways]
            for turn in range(12):
                machine.finish_write()
                flushed = pool.submit(machine.flush)
                for _ in range(10):
                    run(machine, ["move", rng.randrange(12), rng.randrange(12), 3], ["sweep", turn])
                flushed.result()
                if turn % 4 == 0:
                    copy_state(machine, other)
                    copy_state(other, machine)
        finally:
            has_ended.set()
            sys.setswitchinterval(interval_s)
    assert [reader.result() for reader in readers] == [{1200}] * 3 and flush(machine) == machine.applied_index
