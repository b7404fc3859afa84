"""The leader is cut off from all other nodes. Its clients still reach it."""

import pytest

from kvstore.client import OutcomeUnknown, Unavailable

pytestmark = pytest.mark.slow


# A leader steps down after an election timeout without a majority. It must get the write before then.
@pytest.mark.quorumlog_cluster(flags=["--election-timeout=2000"])
def test_a_deposed_leaders_entry_is_replaced(quorumlog_cluster):
    cluster = quorumlog_cluster
    old, others = cluster.leader(), cluster.followers()
    client = cluster.client(old, timeout_s=30)
    client.put("color", "red")

    cluster.isolate(old)
    with pytest.raises(OutcomeUnknown):  # the entry is in the old leader's log, and in no other
        client.put("lost", "yes", timeout_s=2)
    cluster.client(*others, timeout_s=30).put("color", "blue")
    cluster.recover()

    for node in cluster.nodes:
        own_copy = cluster.client(node, timeout_s=30).get_prefix("", serializable=True)
        assert [(kv.key, kv.value) for kv in own_copy] == [(b"color", b"blue")]
    cluster.assert_linearizable()


def test_an_isolated_leader_answers_no_read(quorumlog_cluster):
    """It cannot know whether the others have elected a new leader, and changed the key."""
    cluster = quorumlog_cluster
    leader = cluster.leader()
    client = cluster.client(leader, timeout_s=30)
    client.put("color", "red")

    cluster.isolate(leader)

    with pytest.raises(Unavailable):
        client.get("color", timeout_s=1)
