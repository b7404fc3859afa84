"""Members that have published the attributes of a release before the previous one are found."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from kvstore.pb.command_pb2 import PublishRequest
from quorumlog_server.member import parts
from tests.support.raft.cluster import until


async def test_a_member_is_outdated_until_it_publishes_anew(monkeypatch):
    monkeypatch.setattr(parts, "OUTDATED_POLL_S", 0.001)
    published = {
        1: PublishRequest(),
        2: PublishRequest(journal_format=5),
        3: PublishRequest(journal_format=6),
    }
    found = set()
    task = asyncio.create_task(parts.track_outdated(SimpleNamespace(published_members=published.copy), found))
    try:
        await until(lambda: found == {1, 2}, "both are found")
        published[2] = published[3]
        await until(lambda: found == {1}, "the upgrade is noticed")
    finally:
        task.cancel()
