"""Looks up which backup a cluster was restored from."""

from typing import NamedTuple

from kvstore.client.connection import HISTORY_SOURCE
from kvstore.client.errors import RequestRefused
from kvstore.client.failover import Failover
from kvstore.pb.history_pb2 import HistorySourceRequest


class Source(NamedTuple):
    """The backup that a cluster was restored from; zeros if none is known."""

    cluster_id: int = 0
    revision: int = 0
    """The highest revision that may come from the backup. It can be set even if `cluster_id` is 0."""

    def cluster_at(self, revision: int) -> int:
        """Return the id of the backup's cluster if the backup includes `revision`, and otherwise 0."""
        return self.cluster_id if 0 < revision <= self.revision else 0


async def fetch_source(calls: Failover) -> Source:
    """Fetch the cluster's source from a member. etcd reports none. Raises ClientError."""
    try:
        response = await calls.read(HISTORY_SOURCE, HistorySourceRequest(), None)
    except RequestRefused as error:
        if error.code != "UNIMPLEMENTED":
            raise
        return Source()
    return Source(response.cluster_id, response.revision)
