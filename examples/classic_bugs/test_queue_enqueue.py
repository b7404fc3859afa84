"""A producer retries after a timeout, and enqueues its job twice.

Modelled on https://github.com/sidekiq/sidekiq/issues/6770
"""

from contextlib import suppress
from uuid import uuid4

import pytest

from kvstore.client import Compare, OutcomeUnknown, Put, Txn, Unavailable


def buggy_enqueue(client, job):
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            client.put(f"jobs/{uuid4()}", job)  # an earlier attempt may have been applied
            return


def fixed_enqueue(client, job):
    job_id = uuid4()
    receipt = f"enqueued/{job_id}"  # outlives the job, which a consumer may delete before the retry
    once = Txn().when(Compare("VERSION", receipt, "=", 0)).then(Put(receipt), Put(f"jobs/{job_id}", job))
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            client.txn(once)
            return


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("enqueue", [buggy_enqueue, fixed_enqueue])
def test_a_job_is_enqueued_once(quorumlog_cluster, enqueue):
    enqueue(quorumlog_cluster.client(), "send the invoice")

    with quorumlog_cluster.without_faults():
        jobs = quorumlog_cluster.client(timeout_s=30).get_prefix("jobs/")
    assert jobs.count == 1, f"the job was enqueued {jobs.count} times"
