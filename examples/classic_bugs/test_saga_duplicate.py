"""A step of a saga charges again when the coordinator repeats its call.

Modelled on https://github.com/apache/incubator-seata/issues/2711
"""

from contextlib import closing
from functools import partial

import pytest

from quorumlog import Saga, SyncCoordinator, answer_call


def pay(cursor, euros):
    cursor.execute("UPDATE wallet SET euros = euros - ?", [euros])


def buggy_handle(connect, query, body):
    with closing(connect()) as database, database:
        pay(database, int(body))
    return 200


def fixed_handle(connect, query, body):
    return answer_call(connect, pay, query, body).status  # the barrier skips a duplicate


@pytest.mark.quorumlog_everywhere
@pytest.mark.quorumlog_cluster(size=1)
@pytest.mark.parametrize("handle", [buggy_handle, fixed_handle])
def test_an_order_is_paid_once(quorumlog_cluster, connect, serve, handle):
    wallet = quorumlog_cluster.participant_url(serve(partial(handle, connect)))
    with closing(connect()) as database, SyncCoordinator(quorumlog_cluster.coordinator_urls()) as coordinator:
        database.execute("CREATE TABLE wallet AS SELECT 10 AS euros")
        coordinator.run(Saga(gid="order-1", retry_interval_s=1).step(f"{wallet}/pay", payload=2))
        with quorumlog_cluster.without_faults():
            assert database.execute("SELECT euros FROM wallet").fetchone() == (8,), "the order was paid twice"
