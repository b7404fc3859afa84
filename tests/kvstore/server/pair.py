"""Sends the same request to a real etcd and to our server."""

from typing import Any

from tests.kvstore.answers import settle_ties
from tests.support.kvstore.rpc import Client, Failure


class Pair:
    def __init__(self, ours: Client, theirs: Client) -> None:
        self.ours = ours
        self.theirs = theirs

    def call(self, method: str, request: Any, **options: Any) -> tuple[Any, Any]:
        return tuple(client.call(method, request, **options) for client in (self.ours, self.theirs))  # type: ignore[return-value]

    def same(self, method: str, request: Any, **options: Any) -> Any:
        """Send to both, compare, and return our answer."""
        ours, theirs = self.call(method, request, **options)
        if isinstance(ours, Failure) or isinstance(theirs, Failure):
            assert isinstance(ours, Failure) and isinstance(theirs, Failure), (request, ours, theirs)
            assert ours[:2] == theirs[:2], request
            return ours
        for answer in (ours, theirs):
            if answer.DESCRIPTOR.fields_by_name.get("header") and answer.HasField("header"):
                header = answer.header
                assert header.cluster_id and header.member_id and header.raft_term
                header.cluster_id = header.member_id = header.raft_term = 0
        settle_ties(request, ours, theirs)
        assert ours == theirs, request
        return ours
