"""Banks, transactions and faults from a seed. There must be no error, and deliberate bugs must be found."""

from dataclasses import replace
from functools import partialmethod

import pytest

from coordinator.coordinator import Coordinator
from coordinator.execution.runner import Runner
from coordinator.models import saga
from coordinator.operations import repairs, restore
from coordinator.participants.admission import Slot
from coordinator.storage import keys
from coordinator.storage.kv import Write
from coordinator.transaction import CallStatus, Effects
from quorumlog import Barrier
from tests.coordinator.bank.cluster import Node
from tests.coordinator.bank.simulation import Simulation, simulate
from tests.support.seeds import SEEDS_MAX, seeds_of_this_release
from tests.support.virtual_loop import run_virtually


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(n, marks=pytest.mark.slow) for n in (3, 4, *seeds_of_this_release(60)))]
)
def test_a_seed(seed: int) -> None:
    """`python -m tests.coordinator.bank --seed N` replays a seed."""
    assert not simulate(seed), f"seed {seed}"


@pytest.mark.slow
def test_banks_lose_commits_and_records() -> None:
    answers = set()
    for seed in range(SEEDS_MAX):
        simulation = Simulation(seed)
        assert not run_virtually(simulation.run()), f"seed {seed}"
        answers.update(simulation.failovers.answers)
        if answers == {"run", "skip"}:
            return
    pytest.fail(f"the operator has only answered {answers}")


def refund_without_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compensate every action that has succeeded, also if its bank has lost it."""
    guess(monkeypatch, "run")


def skip_without_a_record(monkeypatch: pytest.MonkeyPatch) -> None:
    """Take a missing record for an action that never ran."""
    guess(monkeypatch, "skip")


def guess(monkeypatch: pytest.MonkeyPatch, answer: str) -> None:
    monkeypatch.setattr(Barrier, "call", partialmethod(Barrier.call, if_no_record=answer))


def forget_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lose the outcome of a call if the transaction has changed in the meantime."""
    load = Runner._load

    async def load_only(self) -> None:
        self._unsaved.clear()
        await load(self)

    monkeypatch.setattr(Runner, "_load", load_only)


def spare_who_refuses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Compensate only completed actions."""
    monkeypatch.setattr(saga, "_may_have_had_effect", lambda call: call.status is CallStatus.SUCCEED)


def hurry_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the calls of write-ahead intents together with the calls before them."""

    async def begin_intents(self, transaction) -> None:
        if self._deps.clock.now() < self._write_deadline:
            slots = self._admit(transaction, self._intents)
            self._intents = [key for key in self._intents if key not in slots]
            self._calls.begin(transaction, slots)

    monkeypatch.setattr(Runner, "_run_fast_path", begin_intents)


def ignore_the_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a fenced executor write."""
    ignore(monkeypatch, keys.REGISTRY)


def ignore_other_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an executor overwrite data that it has not read."""
    ignore(monkeypatch, keys.STATE_END)


def trust_every_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    """Say that nothing of a saga stands, also of a step without a compensation."""
    monkeypatch.setattr(saga, "effects", lambda _: Effects.NONE)


def take_skipped_for_done(monkeypatch: pytest.MonkeyPatch) -> None:
    """Count a compensation that an operator has skipped as one that has run."""
    monkeypatch.setitem(repairs.REPAIRS, "skip", repairs.done)


def forget_the_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Assume that the original cluster has got no further than its backup."""
    monkeypatch.setattr(restore, "_may_have_unknown_work", lambda _: False)
    monkeypatch.setattr(Coordinator, "_expect_redelivery", lambda *_: None)


def keep_unused_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do not return the slot of a call that was never made."""
    release = Slot.release
    monkeypatch.setattr(
        Slot, "release", lambda slot, answer=None, *rest: answer and release(slot, answer, *rest)
    )


def ignore(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    """Let the store ignore the conditions on keys with this ending when a transaction is changed."""
    write = Node.write

    async def write_anyway(self, changes: Write) -> int | None:
        if any(revision for key, revision in changes.conditions.items() if key.endswith(keys.STATE_END)):
            kept = {key: revision for key, revision in changes.conditions.items() if not key.endswith(end)}
            changes = replace(changes, conditions=kept)
        return await write(self, changes)

    monkeypatch.setattr(Node, "write", write_anyway)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        forget_outcomes,
        spare_who_refuses,
        hurry_ahead,
        ignore_the_epoch,
        ignore_other_changes,
        trust_every_rollback,
        take_skipped_for_done,
        forget_the_backup,
        keep_unused_slots,
        refund_without_a_record,
        skip_without_a_record,
    ],
)
def test_a_planted_bug_is_found(plant, monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    # The first seed affects only how long the search takes.
    seed, problems = next((seed, found) for seed in range(12, SEEDS_MAX) if (found := simulate(seed)))
    # An exception may also mean that the planted code no longer fits the program.
    assert not [problem for problem in problems if "Traceback" in problem]
    assert simulate(seed) == problems, "the same seed is another run"
