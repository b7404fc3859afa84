"""A TCC participant accepts a try that arrives after its cancel, so the money stays blocked.

Each of its operations is idempotent, but that is not enough.
Modelled on https://github.com/liuyangming/ByteTCC/issues/134
"""

import time
from contextlib import closing, suppress
from functools import partial

import pytest

from quorumlog import RolledBack, SyncCoordinator, Tcc, answer_call

STATEMENTS = {
    "try": "INSERT OR IGNORE INTO payments VALUES (?, 'blocked')",
    "confirm": "UPDATE payments SET state = 'charged' WHERE id = ?",
    "cancel": "UPDATE payments SET state = 'released' WHERE id = ?",
}


def buggy_handle(connect, query, body):
    with closing(connect()) as database, database:
        database.execute(STATEMENTS[query["op"]], [int(body)])  # a cancel without a try leaves no trace
    return 200


def fixed_handle(connect, query, body):
    def work(cursor, payment):
        cursor.execute(STATEMENTS[query["op"]], [payment])

    return answer_call(connect, work, query, body).status  # the barrier remembers the cancel


@pytest.mark.quorumlog_everywhere(faults=["lost-response", "late-action", "lost-action"])
@pytest.mark.quorumlog_cluster(size=1)
@pytest.mark.parametrize("handle", [buggy_handle, fixed_handle])
def test_no_money_stays_blocked(quorumlog_cluster, connect, serve, handle):
    card = quorumlog_cluster.participant_url(serve(partial(handle, connect)))
    with closing(connect()) as database, SyncCoordinator(quorumlog_cluster.coordinator_urls()) as coordinator:
        database.execute("CREATE TABLE payments (id PRIMARY KEY, state)")
        with suppress(RolledBack), coordinator.tcc(Tcc(gid="booking-1", retry_interval_s=1)) as tries:
            tries.call(f"{card}/block", f"{card}/charge", f"{card}/release", payload=1)
        with quorumlog_cluster.without_faults():
            while coordinator.find("booking-1").status not in ("succeed", "failed"):
                time.sleep(0.1)
            blocked = database.execute("SELECT id FROM payments WHERE state = 'blocked'").fetchall()
            assert not blocked, "the money stays blocked"
