"""A voter that is cut from a leader that stays ends the streams that require a leader."""

import pytest

from tests.cluster_simulator.availability import check_available
from tests.cluster_simulator.clients.transactions import Transactions
from tests.cluster_simulator.round_trips.distant import DistantCluster
from tests.cluster_simulator.scripted import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_users", [False, True])
@pytest.mark.parametrize("hears_leader", [False, True])
@simulated(DistantCluster)
async def test_a_cut_in_either_direction_ends_a_watch(cluster, hears_leader, has_users):
    await cluster.found(round_trip_s=0.02, has_users=has_users)
    route = cluster.followers[0].address, cluster.leader.address
    cluster.world.network.cut([route if hears_leader else route[::-1]])
    await check_available(cluster, cluster.followers, Transactions(cluster))
    assert cluster.counts["watches ended at a cut voter"]
