"""`check` accepts machines that keep their contract, and names what a broken machine does."""

import importlib.util
import io
import json
import random
import sqlite3
import sys
import tempfile
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from pathlib import Path
from random import Random
from types import ModuleType

import pytest

import raft
from raft.testing import CheckFailed, check
from raft.testing.checkers.acknowledgements import AckChecker
from raft.testing.checkers.invariants import Violation
from raft.testing.faults.profile import draw_profile
from raft.testing.second_process import Applied
from raft.testing.simulator import Result
from raft.testing.snapshot_steps import check_snapshot_steps
from tests.support.seeds import SEEDS_MAX, run_until_counted

EXAMPLES = Path(__file__).parents[3] / "docs" / "examples"


def example(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


ledger = example("durable_ledger")


class Counter:
    """A state machine in memory. A command is a decimal amount, and its result the new total."""

    def __init__(self) -> None:
        self.total = 0
        self._applied_index = 0

    @property
    def applied_index(self) -> raft.LogIndex:
        return self._applied_index

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results: list[object] = []
        for command in commands:
            try:
                self.total += int(command.data)
                results.append(self.total)
            except ValueError:
                results.append(ValueError("not a number"))
        self._applied_index = applied_index
        return results

    def flush_wanted(self) -> bool:
        return False

    def flush(self) -> raft.LogIndex:
        return 0

    def close(self) -> None:
        pass


def draw_command(rng: Random) -> bytes:
    one, other = rng.choice("abcdef"), rng.choice("abcdef")
    amount = rng.randrange(9)
    return rng.choice((f"pay {one} {amount}", f"move {one} {other} {amount}", "nonsense")).encode()


def digest(machine: object) -> object:
    return machine.applied_index, machine.balances


def checked(machine: type[raft.StateMachine], seed: int) -> Result:
    """Check a ledger with one seed. Only the first is replayed in a second process, which is slow."""
    counts = check(machine, draw_command, seeds=[seed], digest=digest, in_second_process=seed == 0)
    return Result(seed, counts=counts)


@pytest.mark.slow
def test_the_counter_in_memory() -> None:
    def run(seed: int) -> Result:
        counts = check(
            lambda _: Counter(),
            lambda rng: str(rng.randrange(-9, 9)).encode(),
            seeds=[seed],
            digest=lambda machine: machine.total,
            in_second_process=seed == 0,
        )
        return Result(seed, counts=counts)

    counts = run_until_counted(run, "restarts", "entries_committed", times=10)
    assert not counts["compactions"] and not counts["snapshots_begun"]


@pytest.mark.slow
def test_the_ledger_on_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small chunks let a snapshot of six accounts break off in its middle."""
    monkeypatch.setattr(ledger, "ACCOUNTS_PER_CHUNK", 2)
    names = "restarts_from_flushed_state", "compactions", "snapshots_installed", "snapshots_broken"
    run_until_counted(partial(checked, ledger.Ledger), *names, times=6)


@pytest.mark.slow
def test_a_correct_machine_passes_with_the_default_seeds() -> None:
    def draw(random):
        return random.choice(
            [f"pay a{random.randrange(5)} {random.randrange(9)}", f"move a1 a2 {random.randrange(9)}"]
        ).encode()

    assert check(ledger.Ledger, draw, digest=digest, in_second_process=False)["snapshots_installed"]


def test_the_acknowledgements_of_writes_are_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AckChecker, "_is_met", lambda *_: False)
    with pytest.raises(CheckFailed, match="acknowledged_as_said"):
        check(lambda _: raft.JsonMachine(list.append, []), lambda _: [1], seeds=[0], in_second_process=False)


@pytest.mark.slow
def test_a_seed_is_always_the_same_run() -> None:
    first, second = io.StringIO(), io.StringIO()
    for trace in (first, second):
        check(
            ledger.Ledger,
            draw_command,
            seeds=[2],
            digest=digest,
            steps=800,
            trace=trace,
            in_second_process=False,
        )
    assert first.getvalue() == second.getvalue()
    assert "propose b'" in first.getvalue()


class Sliced(ledger.Ledger):
    """Pauses after each command, and shows nothing before the last."""

    def apply_sliced(
        self, commands: Sequence[raft.Command], applied_index: raft.LogIndex
    ) -> Generator[None, None, Sequence[object]]:
        for _ in commands:
            yield
        return super().apply(commands, applied_index)

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        raise AssertionError("a machine that can be sliced is not applied to whole")


@pytest.mark.slow
def test_a_machine_that_pauses() -> None:
    run_until_counted(partial(checked, Sliced), "entries_applied", times=100)


class SavesAtOnce(ledger.Ledger):
    """Saves its state in each `apply`, so a start finds more than was flushed."""

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results = super().apply(commands, applied_index)
        ledger.write_state(self._path, self._state)
        return results


@pytest.mark.slow
def test_a_machine_that_saves_each_apply() -> None:
    reached = check(SavesAtOnce, draw_command, digest=digest, in_second_process=False)
    assert reached["restarts"] and reached["compactions"]


# Machines that break the contract, each in one way


class DrawsLots(ledger.Ledger):
    """Its results depend on more than the commands."""

    _lots = random.Random(1)

    def _apply_one(self, balances: dict[str, int], text: str) -> object:
        return super()._apply_one(balances, text), self._lots.random() < 0.5


class ForgetsQuietly(ledger.Ledger):
    """Returns the right results, but its state depends on how the commands were grouped."""

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results = super().apply(commands, applied_index)
        self._state.balances["groups"] = self._state.balances.get("groups", 0) + 1
        return results


class IndexApart(ledger.Ledger):
    """Writes the state at each apply, but its index at each flush: after a crash it applies commands
    twice."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._data_path = directory / "data.json"
        if self._data_path.exists():
            self._state = self._state._replace(balances=json.loads(self._data_path.read_text()))

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results = super().apply(commands, applied_index)
        self._data_path.write_text(json.dumps(self.balances))
        return results


class FlushesNothing(ledger.Ledger):
    """Says that everything is durable."""

    def flush(self) -> raft.LogIndex:
        return self.applied_index


class SendsMost(ledger.Ledger):
    """Its snapshot lacks an account."""

    def open_snapshot(self) -> object:
        kept = dict(list(self.balances.items())[1:])
        return ledger.LedgerSource(ledger.State(self.applied_index, kept))


class _Wandering(ledger.LedgerSource):
    def __init__(self, machine: ledger.Ledger) -> None:
        super().__init__(machine._state)
        self._machine = machine

    def chunks(self, after: bytes | None) -> Iterator[raft.SnapshotChunk]:
        self._balances = self._machine.balances
        yield from super().chunks(after)


class SendsWhatComesLater(ledger.Ledger):
    """Its snapshot changes as the machine goes on."""

    def open_snapshot(self) -> object:
        return _Wandering(self)


class _Repeating(ledger.LedgerSource):
    def chunks(self, after: bytes | None) -> Iterator[raft.SnapshotChunk]:
        yield from super().chunks(None)


class SendsAllAgain(ledger.Ledger):
    """Starts from the beginning, wherever it should continue."""

    def open_snapshot(self) -> object:
        return _Repeating(self._state)


class SaysNewer(ledger.Ledger):
    """Its snapshot claims an entry that it does not have."""

    def open_snapshot(self) -> object:
        return ledger.LedgerSource(self._state._replace(applied_index=self.applied_index + 1))


class _Uncommitted(ledger.LedgerSink):
    def commit(self) -> None:
        self.state = ledger.read_state(self._incoming)


class RestoresInMemory(ledger.Ledger):
    """Goes on with a restored state that is not on the disk until the next flush."""

    def begin_restore(self) -> object:
        return _Uncommitted(self._path)

    def restore(self, sink: object, index: raft.LogIndex) -> None:
        self._state = sink.state


class Raises(ledger.Ledger):
    """Raises what it should return."""

    def _apply_one(self, balances: dict[str, int], text: str) -> object:
        result = super()._apply_one(balances, text)
        if isinstance(result, Exception):
            raise result
        return result


class LosesAResult(ledger.Ledger):
    """Returns nothing for what it refuses."""

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results = super().apply(commands, applied_index)
        return [result for result in results if not isinstance(result, Exception)]


class StopsAtCommands(ledger.Ledger):
    """Takes the index of the last command, although other entries follow it."""

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        last = commands[-1].index if commands else self.applied_index
        return super().apply(commands, last)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("machine", "name"),
    [
        (DrawsLots, "results_follow_the_log"),
        (ForgetsQuietly, "state_follows_the_log"),
        pytest.param(IndexApart, "state_follows_the_log", marks=pytest.mark.slow),
        (FlushesNothing, "flushed_state_survives"),
        (SendsMost, "state_follows_the_log"),
        (SendsWhatComesLater, "chunks_are_always_the_same"),
        (SendsAllAgain, "chunks_are_always_the_same"),
        (SaysNewer, "snapshot_is_of_the_state"),
        pytest.param(RestoresInMemory, "flushed_state_survives", marks=pytest.mark.slow),
        (Raises, "no_exception.Refused"),
        (LosesAResult, "one_result_a_command"),
        (StopsAtCommands, "applied_index_is_told"),
    ],
    ids=lambda value: value.__name__ if isinstance(value, type) else "",
)
def test_a_planted_bug_in_a_machine_is_found(
    machine: type[raft.StateMachine], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "ACCOUNTS_PER_CHUNK", 2)
    with pytest.raises(CheckFailed) as caught:
        check(machine, draw_command, seeds=range(SEEDS_MAX), digest=digest)
    assert name in str(caught.value)
    assert "seeds=[" in str(caught.value)


@pytest.mark.slow
def test_without_a_digest_only_results_are_compared() -> None:
    with pytest.raises(CheckFailed, match="results_follow_the_log"):
        check(DrawsLots, draw_command, seeds=range(SEEDS_MAX))
    check(ForgetsQuietly, draw_command, seeds=[1], steps=500)


class Tally(Counter):
    """Changes its state in place."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: dict[bytes, int] = {}

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        for command in commands:
            self.seen[command.data] = self.seen.get(command.data, 0) + 1
        return super().apply(commands, applied_index)


@pytest.mark.slow
def test_a_digest_may_be_the_state_itself() -> None:
    check(lambda _: Tally(), lambda _: b"1", seeds=[1], steps=500, digest=lambda machine: machine.seen)


class InSqlite(Counter):
    def __init__(self, directory: Path, *, is_atomic: bool) -> None:
        self._is_atomic = is_atomic
        self._db = sqlite3.connect(directory / "db")
        self._db.execute("CREATE TABLE IF NOT EXISTS state AS SELECT 0 AS total, 0 AS applied")
        [(self.total, self._applied_index)] = self._db.execute("SELECT * FROM state")

    def apply(self, commands: Sequence[raft.Command], applied_index: raft.LogIndex) -> Sequence[object]:
        results = super().apply(commands, applied_index)
        self._db.execute("UPDATE state SET total = ?", [self.total])
        if not self._is_atomic:
            self._db.commit()
        self._db.execute("UPDATE state SET applied = ?", [applied_index])
        self._db.commit()
        return results

    def close(self) -> None:
        self._db.close()


briefly = partial(check, seeds=[1], steps=500, in_second_process=False)


@pytest.mark.slow
def test_large_commands_pass_in_a_seed_that_draws_thin_links() -> None:
    seed = next(seed for seed in range(SEEDS_MAX) if draw_profile(Random(seed)).network.bytes_per_tick)
    briefly(lambda _: Counter(), lambda _: b"1".ljust(300_000), seeds=[seed])


@pytest.mark.slow
def test_data_and_index_must_be_committed_together() -> None:
    briefly(partial(InSqlite, is_atomic=True), lambda _: b"1")
    with pytest.raises(CheckFailed, match=r"writes_are_atomic: after a kill at .*test_check.py"):
        briefly(partial(InSqlite, is_atomic=False), lambda _: b"1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "report"),
    [
        (NameError, partial(pytest.raises, CheckFailed, match="names_are_defined")),
        (raft.Refused, partial(pytest.warns, UserWarning, match="every command failed with Refused")),
        (KeyError, partial(pytest.warns, UserWarning, match="every command failed with KeyError")),
    ],
)
def test_an_apply_that_always_raises_is_reported(error: type[Exception], report: partial) -> None:
    def apply(state: list, command: object) -> None:
        state.append(command)
        raise error

    with report():
        briefly(lambda _: raft.JsonMachine(apply, []), lambda _: [])


def test_what_a_machine_raised_is_the_cause() -> None:
    with pytest.raises(CheckFailed) as caught:
        check(Raises, draw_command, seeds=range(SEEDS_MAX), steps=500)
    assert isinstance(caught.value.__cause__, ledger.Refused)


# Snapshots that do not survive a kill


class _Steps(ledger.LedgerSink):
    """Calls `fault` with the name of each step after it."""

    def __init__(self, path: Path, fault: Callable[[str, Path], object]) -> None:
        super().__init__(path)
        self._fault = fault
        fault("begin_restore", path)

    def write(self, data: bytes) -> None:
        super().write(data)
        self._fault("write", self._path)

    def finish(self) -> None:
        super().finish()
        self._fault("finish", self._path)

    def commit(self) -> None:
        super().commit()
        self._fault("commit", self._path)


def ledger_that(fault: Callable[[Path], object], after: str) -> type[ledger.Ledger]:
    """Return a ledger that does `fault` to its file after one step, and has the right state in memory."""

    class Faulty(ledger.Ledger):
        def begin_restore(self) -> object:
            return _Steps(self._path, self._step_done)

        def _step_done(self, step: str, path: Path) -> None:
            if step == "commit":
                self._received = ledger.read_state(path)
            if step == after:
                fault(path)

        def restore(self, sink: object, index: raft.LogIndex) -> None:
            ledger.write_state(self._path, self._received)
            super().restore(sink, index)
            self._step_done("restore", self._path)

    return Faulty


def remove(path: Path) -> None:
    path.unlink(missing_ok=True)


def use_early(path: Path) -> None:
    path.write_bytes(path.with_suffix(".incoming").read_bytes())


def drop_accounts(path: Path) -> None:
    ledger.write_state(path, ledger.read_state(path)._replace(balances={}))


def log_of(count: int) -> list[Applied]:
    return [Applied(index, 1, f"pay a{index % 3} 1".encode().hex(), "", "") for index in range(1, count + 1)]


@pytest.mark.parametrize(
    ("fault", "step", "rule"),
    [
        (remove, "begin_restore", "flushed_state_survives"),
        (remove, "write", "flushed_state_survives"),
        (remove, "finish", "flushed_state_survives"),
        (remove, "commit", "flushed_state_survives"),
        (remove, "restore", "flushed_state_survives"),
        (use_early, "finish", "state_is_within_log"),
        (drop_accounts, "commit", "state_follows_the_log"),
    ],
)
def test_a_kill_follows_each_step_of_a_snapshot(fault, step: str, rule: str, tmp_path: Path) -> None:
    with pytest.raises(Violation, match=f"{rule}: after a kill that follows a snapshot's `{step}`"):
        check_snapshot_steps(ledger_that(fault, after=step), digest, log_of(8), tmp_path)


class SavesInFloats(ledger.Ledger):
    """A restored state is equal to the sender's, but has other types."""

    def restore(self, sink: object, index: raft.LogIndex) -> None:
        super().restore(sink, index)
        self._state = ledger.State(index, {name: float(amount) for name, amount in self.balances.items()})


@pytest.mark.parametrize("entries", [0, 1, 2, 8])
@pytest.mark.parametrize("machine", [ledger.Ledger, SavesInFloats, Sliced, lambda _: Counter()])
def test_a_correct_machine_survives_the_steps_of_a_snapshot(machine, entries: int, tmp_path: Path) -> None:
    check_snapshot_steps(machine, lambda each: getattr(each, "balances", None), log_of(entries), tmp_path)


def in_a_database(machine: type, database: Path) -> Callable[[Path], object]:
    """Return a factory of machines whose directories have only the name of their place in `database`."""

    def make(directory: Path) -> object:
        schema = directory / "schema"
        if not schema.exists():
            schema.write_text(tempfile.mkdtemp(dir=database))
        return machine(Path(schema.read_text()))

    return make


def test_the_state_may_be_outside_the_directory(tmp_path: Path) -> None:
    check_snapshot_steps(in_a_database(ledger.Ledger, tmp_path), digest, log_of(8), tmp_path)


def test_a_state_outside_the_directory_must_not_be_used_before_its_commit(tmp_path: Path) -> None:
    factory = in_a_database(ledger_that(use_early, after="finish"), tmp_path)
    with pytest.raises(
        Violation, match="state_is_within_log: after a kill that follows a snapshot's `finish`"
    ):
        check_snapshot_steps(factory, digest, log_of(8), tmp_path)


class KeepsLeftovers(ledger.Ledger):
    """Does not remove what an earlier attempt has left."""

    def begin_restore(self) -> object:
        self._path.with_suffix(".staging").mkdir()
        return super().begin_restore()

    def restore(self, sink: object, index: raft.LogIndex) -> None:
        self._path.with_suffix(".staging").rmdir()
        super().restore(sink, index)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "rule"),
    [(RestoresInMemory, "flushed_state_survives"), (KeepsLeftovers, "no_exception.FileExistsError")],
)
def test_a_faulty_installation_is_found_although_the_seed_sends_no_snapshot(machine, rule: str) -> None:
    def sends_no_snapshot(seed: int) -> bool:
        return not briefly(ledger.Ledger, draw_command, seeds=[seed])["snapshots_begun"]

    with pytest.raises(CheckFailed, match=rule):
        briefly(machine, draw_command, seeds=[next(filter(sends_no_snapshot, range(1, SEEDS_MAX, 2)))])
