"""What callers were told stands, and the ledger notices if it does not."""

from collections import Counter
from pathlib import Path

import pytest

from raft.replicas import comparison, votes
from raft.replicas.digest_history import DigestHistory
from raft.replicas.files import Files
from raft.replicas.votes import Vote
from tests.mixed_programs.ledger import Violation
from tests.mixed_programs.rows import RowSimulation
from tests.mixed_programs.silent_canary import SilentCanary
from tests.mixed_programs.simulation import Simulation


def run(seeds: range, path: Path, simulation: type[Simulation] = Simulation) -> Counter[str]:
    return sum((simulation(seed, path / str(seed)).run() for seed in seeds), Counter())


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds",
    [range(8), *(pytest.param(range(first, first + 24), marks=pytest.mark.slow) for first in (8, 32, 56))],
    ids=str,
)
def test_what_callers_were_told_stands(tmp_path: Path, seeds: range) -> None:
    counts = run(seeds, tmp_path)
    assert all(counts[name] for name in ("acknowledged", "Refused", "StateDiverged", "states_set_aside"))


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 32), marks=pytest.mark.slow)], ids=str)
def test_it_also_stands_with_rows_and_repeated_proposals(tmp_path: Path, seeds: range) -> None:
    counts = run(seeds, tmp_path, RowSimulation)
    assert all(counts[name] for name in ("acknowledged", "Refused", "repeated", "snapshots"))


@pytest.mark.slow
def test_a_silent_canary_overrules_nobody_unless_copies_count(tmp_path: Path, monkeypatch) -> None:
    with monkeypatch.context() as patch, pytest.raises(Violation, match="given up"):
        patch.setattr(DigestHistory, "counts_against", lambda *_: True)
        for seed in range(300):
            SilentCanary(seed, tmp_path / f"planted {seed}").run()
    run(range(seed, seed + 10), tmp_path, SilentCanary)


def trusts_itself(own: Vote, *_: object, **__: object) -> Vote:
    return Vote(own.outcomes, own.outcomes.last_index)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (votes, "count_votes", trusts_itself),
        pytest.param(Files, "read_vote", lambda *_: (Vote(), True), marks=pytest.mark.slow),
        pytest.param(comparison, "follow_decisions", lambda own, *_: own, marks=pytest.mark.slow),
    ],
    ids=["trusts-itself", "forgets-its-vote", "ignores-decisions"],
)
def test_a_planted_bug_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner, name, bug) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation):
        run(range(100), tmp_path)
