"""A crash at every step of a switch from one state to another: the next start finds one of them whole, and
removes the other.

tests/powercut tries more states, but needs strace and a minute. These tests take seconds, in every run.
"""

import os
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.storage import slots
from kvstore.storage.errors import StateCorrupt, StateFailed
from kvstore.store import Store, open_provisionally
from tests.kvstore.transfer import committed, records, taken, written
from tests.support.kvstore.files import active_slot, copy_state, tables
from tests.support.kvstore.helpers import fill, put, state_with_one_put


class Crashes:
    """Stands in for `os` in kvstore.storage.slots, and copies the state before and after each step that
    changes something. That is what a killed process leaves. Since data that was not synced may be there or
    not, it is also what a power cut leaves."""

    CHANGING = frozenset({"rename", "unlink", "rmdir", "mkdir"})

    def __init__(self, path: str, copies: Path) -> None:
        self._path = path
        self._copies = copies
        self.steps: list[str] = []

    def __getattr__(self, name: str) -> Any:
        value = getattr(os, name)
        return self._with_copies(name, value) if name in self.CHANGING else value

    def install(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(slots, "os", self)
        for name in ("sync_file", "sync_path"):
            monkeypatch.setattr(slots, name, self._with_copies("fsync", getattr(slots, name)))

    def _with_copies(self, name: str, value: Any) -> Any:
        def step(*arguments: Any) -> Any:
            self.copy(f"before {name}")
            result = value(*arguments)
            self.copy(f"after {name}")
            return result

        return step

    def copy(self, step: str) -> str:
        number = len(self.steps)
        self.steps.append(step)
        (self._copies / str(number)).mkdir(parents=True)
        return copy_state(self._path, str(self._copies / str(number)))

    def reopened(self, **options: Any) -> list[tuple[int, dict[bytes, bytes]]]:
        """Return the applied index and the records that a start finds in each copy."""
        found = []
        for number, step in enumerate(self.steps):
            path = str(self._copies / str(number))
            store = open_provisionally(path, **options)
            found.append((store.applied_index, records(store)))
            fill(store, PutRequest(key=b"it goes on"))
            slot = os.path.basename(active_slot(path))
            store.remove_damaged()
            assert sorted(os.listdir(path)) == ["active", slot], step
            store.close()
            again = Store(path)
            assert again.applied_index == found[-1][0] + 1, step
            again.close()
        return found


def two_states(tmp_path: Path) -> tuple[Store, Store]:
    old, sender = Store(str(tmp_path / "state")), Store(str(tmp_path / "sender"))
    fill(old, PutRequest(key=b"old"))
    old.flush()
    fill(sender, *(PutRequest(key=b"%d" % number) for number in range(50)))
    return old, sender


@pytest.mark.slow
def test_at_each_step_of_a_switch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next start finds the old state or the new one, never a mixture (known bugs 13 and 20)."""
    store, sender = two_states(tmp_path)
    old, new = (1, records(store)), (50, records(sender))
    crashes = Crashes(store._path, tmp_path / "crashes")
    crashes.install(monkeypatch)
    sink = written(store, taken(sender))
    crashes.copy("written")
    sink.finish()
    crashes.copy("finished")
    sink.commit()
    crashes.copy("committed")
    first_new = len(crashes.steps) - 1
    store.restore(sink, 50)
    store._old_states.removals.shutdown(wait=True)
    crashes.copy("restored")
    assert sorted(os.listdir(store._path)) == ["active", "slot-000002"]
    fill(store, PutRequest(key=b"after"))
    store.close()
    monkeypatch.undo()
    assert {"before rename", "after rename", "after fsync", "after mkdir", "after rmdir"} <= set(
        crashes.steps
    )
    found = crashes.reopened()
    assert all(state in (old, new) for state in found)
    renamed = crashes.steps.index("after rename")
    assert found[:renamed] == [old] * renamed
    assert found[first_new:] == [new] * (len(found) - first_new) and len(found) - first_new > 5
    last = Store(store._path)
    assert last.applied_index == 51
    last.close()
    sender.close()


@pytest.mark.slow
def test_at_each_step_of_the_first_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "state"
    path.mkdir()
    crashes = Crashes(str(path), tmp_path / "crashes")
    crashes.install(monkeypatch)
    store = Store(str(path))
    monkeypatch.undo()
    assert len(crashes.steps) > 10
    assert {index for index, _ in crashes.reopened()} == {0}
    store.close()


@pytest.mark.slow
def test_at_each_step_of_a_rebuild(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next start finds the corrupt state again, or the new one. It never opens half of one."""
    path = state_with_one_put(tmp_path)
    os.unlink(tables(path)[0])
    crashes = Crashes(path, tmp_path / "crashes")
    crashes.install(monkeypatch)
    store = open_provisionally(path)
    assert store.applied_index == 0
    store.apply([put(1)], 1)
    store.remove_damaged()
    store.close()
    monkeypatch.undo()
    assert len(crashes.steps) > 20
    assert {index for index, _ in crashes.reopened()} == {0}


def test_at_each_step_into_a_state_that_was_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before the switch every start finds the state lost; after it none does."""
    sender = Store(str(tmp_path / "sender"))
    fill(sender, PutRequest(key=b"k"))
    sender._db.put(b"mbase", b"base")
    path = str(tmp_path / "state")
    store = Store(path, base=b"base")
    crashes = Crashes(path, tmp_path / "crashes")
    crashes.install(monkeypatch)
    store.restore(committed(store, taken(sender)), 1)
    store.close()
    monkeypatch.undo()
    lost = []
    for number in range(len(crashes.steps)):
        again = open_provisionally(str(tmp_path / "crashes" / str(number)), base=b"base")
        assert again.is_lost == (again.applied_index == 0) == (again.base != b"base")
        lost.append(again.is_lost)
        again.close()
    assert lost == sorted(lost, reverse=True) and not lost[-1] and lost[0]
    sender.close()


@pytest.mark.parametrize(
    "content", [b"", b"slot-000001x\n", b"slot-000009\n", b"../slot-000001\n", b"\xff" * 999]
)
def test_a_damaged_pointer_is_never_guessed(tmp_path: Path, content: bytes) -> None:
    path = state_with_one_put(tmp_path)
    Path(path, "active").write_bytes(content)
    with pytest.raises(StateCorrupt, match="active"):
        Store(path)
    store = open_provisionally(path)
    assert store.applied_index == 0
    store.close()
    assert sorted(os.listdir(path)) == ["active", "slot-000001"]
    assert Path(path, "active").read_bytes() == content


def test_a_slot_without_its_own_pointer_is_no_empty_state(tmp_path: Path) -> None:
    """Without its file CURRENT, LevelDB makes a new database, whatever else is there."""
    path = state_with_one_put(tmp_path)
    os.unlink(os.path.join(active_slot(path), "CURRENT"))
    with pytest.raises(StateCorrupt, match="which holds no state"):
        Store(path)


@pytest.mark.parametrize("step", ["rename", "sync_file"])
def test_a_switch_that_fails_before_its_step_changes_nothing_and_after_it_ends_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    store, sender = two_states(tmp_path)
    failures: list[Exception] = []
    store.on_failure = failures.append
    sink = written(store, taken(sender))
    sink.finish()

    class Failing:
        def __getattr__(self, name: str) -> Any:
            if name == step:
                return self.fail
            return getattr(os, name)

        def fail(self, *arguments: Any) -> None:
            raise OSError(5, "Input/output error")

    monkeypatch.setattr(slots, "os", Failing())
    if step == "sync_file":
        monkeypatch.setattr(slots, step, Failing().fail)
    with pytest.raises(OSError):
        sink.commit()
    monkeypatch.undo()
    sink.discard()
    assert store.applied_index == 1
    if step == "rename":
        # A failed rename may still have taken effect, so the new slot must stay. The next start decides.
        assert len(failures) == 1 and "which of two states" in str(failures[0])
        with pytest.raises(StateFailed):
            store.apply([put(2)], 2)
        assert os.path.exists(sink.slot)  # type: ignore[attr-defined]
    else:
        assert not failures and not os.path.exists(sink.slot)  # type: ignore[attr-defined]
        store.apply([put(2)], 2)
    store.close()
    again = Store(store._path)
    assert again.applied_index == (1 if step == "rename" else 2)
    again.close()
    sender.close()
