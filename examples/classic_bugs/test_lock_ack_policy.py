"""A program takes "committed, ack policy unmet" for "not written", and leaves its lock behind.

Modelled on https://github.com/nicktacular/php-mongo-session/issues/7
"""

from contextlib import suppress

import pytest

from kvstore.client import ClientError, Compare, Delete, NothingWritten, OutcomeUnknown, PolicyUnmet, Put, Txn


def buggy_may_be_written(error):
    return isinstance(error, OutcomeUnknown)


def fixed_may_be_written(error):
    return error.applied != "no"  # PolicyUnmet says "yes"


def release(client, owner):
    while True:
        with suppress(ClientError):
            with suppress(PolicyUnmet, NothingWritten):
                client.txn(Txn().when(Compare("VALUE", "lock", "=", owner)).then(Delete("lock")))
            return


def try_lock(client, owner, may_be_written):
    try:
        return client.txn(Txn().when(Compare("VERSION", "lock", "=", 0)).then(Put("lock", owner))).succeeded
    except ClientError as error:
        if may_be_written(error):
            release(client, owner)
        return False


@pytest.mark.quorumlog_everywhere(faults=[], partitions=True)
@pytest.mark.quorumlog_cluster(ack_policy="--replicas 2 --wait-timeout 2s")
@pytest.mark.parametrize("may_be_written", [buggy_may_be_written, fixed_may_be_written])
def test_no_lock_is_left_behind(quorumlog_cluster, may_be_written):
    client = quorumlog_cluster.client(timeout_s=30)
    is_held = try_lock(client, "request-1", may_be_written)
    with quorumlog_cluster.without_faults():
        assert is_held or client.get("lock") is None, "nobody will release the lock"
