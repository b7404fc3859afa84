"""When a worker's lease has expired."""

import pytest

from coordinator.workflows.leases import Heartbeat, LeaseClock
from quorumlog._protocol.machine import Lease

HEARTBEAT = Heartbeat(revision=1, timeout_ms=3_000, seen_s=0.0)


@pytest.mark.parametrize(
    ("writes_at_s", "lease"),
    [
        ([1, 2, 3], Lease.HELD),
        ([1, 2, 3, 3.1], Lease.EXPIRED),
        ([1, 2, 100], Lease.HELD),
        ([1, 2, 100, 101, 102, 103], Lease.HELD),
        ([1, 2, 100, 101, 102, 103, 103.1], Lease.EXPIRED),
    ],
)
def test_only_time_in_which_the_cluster_writes_counts(writes_at_s: list[float], lease: Lease) -> None:
    clock = LeaseClock(iter([0.0, *writes_at_s]).__next__)  # so asking for a lease cannot read the time
    for _ in writes_at_s:
        clock.tick()
    assert clock.lease(HEARTBEAT) is lease


@pytest.mark.parametrize("heartbeat", [None, HEARTBEAT._replace(timeout_ms=0)])
def test_a_worker_that_has_left_has_no_lease(heartbeat: Heartbeat | None) -> None:
    assert LeaseClock(lambda: 0.0).lease(heartbeat) is Lease.RELEASED
