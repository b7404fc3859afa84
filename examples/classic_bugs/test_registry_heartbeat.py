"""A service does not register again after its lease has expired, and stays invisible.

Modelled on https://github.com/smallnest/rpcx/issues/420
"""

from contextlib import suppress

import pytest

from kvstore.client import ClientError


def register(client):
    lease = client.lease_grant(ttl_s=3)
    client.put(f"instances/{lease}", "10.0.0.7:8080", lease=lease)
    return lease


def buggy_heartbeat(client, lease):
    """Keep the service registered, and return the lease for the next heartbeat."""
    if lease is None:
        return register(client)
    client.lease_keep_alive(lease)  # returns 0 if the lease has expired
    return lease


def fixed_heartbeat(client, lease):
    if lease is None or client.lease_keep_alive(lease) == 0:
        return register(client)
    return lease


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("heartbeat", [buggy_heartbeat, fixed_heartbeat])
def test_a_running_service_is_registered(quorumlog_cluster, heartbeat):
    client, lease = quorumlog_cluster.client(), None
    for _ in range(2):
        with suppress(ClientError):
            lease = heartbeat(client, lease)

    with quorumlog_cluster.without_faults():
        for _ in range(5):  # the lease may expire again before the read
            with suppress(ClientError):
                lease = heartbeat(client, lease)
                if client.get_prefix("instances/").count:
                    return
    pytest.fail("the service did not register again")
