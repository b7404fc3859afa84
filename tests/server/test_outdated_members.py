"""Which members keep the coordinator from writing journals."""

from __future__ import annotations

from types import SimpleNamespace

from kvstore.pb.command_pb2 import PublishRequest
from quorumlog_cli.server.member_backend import outdated_members


def test_only_current_members_count_that_have_published_without_journals() -> None:
    published = {
        1: PublishRequest(name="upgraded", knows_journals=True),
        2: PublishRequest(name="old"),
        3: PublishRequest(name="removed"),
    }
    node, store = SimpleNamespace(members={1, 2, 4}), SimpleNamespace(published_members=lambda: published)
    assert outdated_members(node, store) == ["old"]
