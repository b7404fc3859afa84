"""A consumer removes a job from the queue before it has handled it, and loses the job.

Modelled on https://github.com/verbling/kickq/issues/4
"""

from contextlib import suppress

import pytest

from kvstore.client import OutcomeUnknown, Unavailable


def buggy_consume(client, job, handle):
    if client.delete(job.key).deleted:  # may delete the job and still raise
        handle(job.value)


def fixed_consume(client, job, handle):
    handle(job.value)  # at least once, so the handler must be idempotent
    client.delete(job.key)


def drain(client, consume, handle):
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            for job in client.get_prefix("jobs/"):
                consume(client, job, handle)
            return


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("consume", [buggy_consume, fixed_consume])
def test_every_job_is_handled(quorumlog_cluster, consume):
    with quorumlog_cluster.without_faults():
        quorumlog_cluster.client(timeout_s=30).put("jobs/1", "send the invoice")
    handled = set()
    drain(quorumlog_cluster.client(), consume, handled.add)
    assert handled == {b"send the invoice"}, "the job was lost"
