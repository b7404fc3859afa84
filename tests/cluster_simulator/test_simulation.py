"""Random seeds pass, are repeatable, and reach every fault and client."""

import os
import subprocess
import sys

import pytest

from kvstore.client.ack_policy import AckRule, AckSettings
from tests.cluster_simulator.clients.transaction_rules import OPS
from tests.cluster_simulator.faults import FAULTS
from tests.cluster_simulator.simulation import run_seed
from tests.cluster_simulator.tolerance import survived_losses
from tests.support import ROOT
from tests.support.seeds import run_until_counted


@pytest.mark.slow
def test_seeds_pass_with_every_fault_and_client():
    run_until_counted(
        run_seed,
        *(f"faults: {kind}" for kind in (*FAULTS, "new_disk", "new_machine", "maintenance")),
        *("flipped bits", "repairs", "unsynced writes lost", "snapshots installed"),
        *("bulk loads", "bursts", "reads at an acknowledged revision", "writes in a session"),
        *("range reads", "renewals", "leases left to expire", "watches that a compaction overtook"),
        *("locks taken", "Locker: LockTimeout", "locks taken from the service", "elections won"),
        *("ack policy met: yes", "ack policy met: no", "timed reads at the leader", "calls denied"),
        *("timed calls", "calls that time out", "deadlines awaited"),
        *("quiet heals", "previous values", "first events of watches from now"),
        *(f"{kind}: {status}" for kind in OPS for status in ("succeed", "failed")),
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_seed_gives_the_same_trace_in_another_process(seed):
    events = []
    run_seed(seed, events.append)
    command = [sys.executable, "-m", "tests.cluster_simulator", f"--seed={seed}", "--trace"]
    printed = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "1"}, text=True)
    assert printed.splitlines()[:-1] == "\n".join(map(str, events)).splitlines()


def test_a_vote_that_moves_to_another_zone_lowers_what_is_survived():
    policy = AckSettings(rules=(AckRule("zone", "", 2),))
    assert survived_losses(policy, "aabbc") - survived_losses(policy, "aaabb") == {
        "a majority without zone a",
        *(f"the policy without {loss}" for loss in ("zone a", "zone b", "any 2")),
    }
