"""Members keep serving beside copies of their disks, and the simulator notices rules that are broken."""

import pytest

from raft.runtime import startup
from raft.testing.checkers.invariants import Violation
from raft.transport.copies import PeerProcesses, Refusal
from tests.raft_simulator.hosts.copies import CopySimulation
from tests.support.seeds import run_until_enough

pytestmark = pytest.mark.slow

refusal = PeerProcesses.refusal


def test_members_stay_and_copies_serve_nothing() -> None:
    least = {"copies_stopped": 30, "copies_displaced": 10, "writes_at_copies": 1, "moves": 5, "pauses": 5}
    run_until_enough(lambda seed: CopySimulation(seed).run(), 0, **least)


async def newest_wins(*_):
    return None


async def oldest_wins(self, node_id, incarnation, run_id, configured):
    if not self.is_current(node_id, run_id) and self._is_connected(node_id):
        return Refusal.COPY
    return await refusal(self, node_id, incarnation, run_id, configured)


async def silence_means_moved(*arguments):
    found = await refusal(*arguments)
    return None if found is Refusal.CONNECTED else found


@pytest.mark.parametrize(
    ("owner", "rule", "bug"),
    [
        (PeerProcesses, "refusal", newest_wins),
        (PeerProcesses, "refusal", oldest_wins),
        (PeerProcesses, "refusal", silence_means_moved),
        (startup, "refuse_known_copy", lambda _: None),
    ],
)
def test_a_planted_bug_is_found(monkeypatch: pytest.MonkeyPatch, owner, rule: str, bug) -> None:
    monkeypatch.setattr(owner, rule, bug)
    with pytest.raises(Violation):
        for seed in range(200):
            CopySimulation(seed).run()
