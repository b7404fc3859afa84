"""A cache resumes its watch after a compaction, but does not reload the keys.

Modelled on the discussion in https://github.com/cilium/cilium/pull/3011
"""

from contextlib import closing, suppress

import pytest

from kvstore.client import HistoryCompacted, Unavailable


class BuggyCache:
    """A local copy of the names of all users."""

    def __init__(self, client):
        self.client = client
        self.load()

    def load(self):
        while True:
            with suppress(Unavailable):
                found = self.client.get_prefix("users/")
                self.users, self.revision = {kv.key for kv in found}, found.header.revision
                return

    def catch_up(self, revision):
        """Apply changes until the cache has reached this revision."""
        while self.revision < revision:
            try:
                self.watch_until(revision)
            except HistoryCompacted as error:
                self.on_compaction(error)

    def watch_until(self, revision):
        events = self.client.watch_prefix("users/", start_revision=self.revision + 1)
        with suppress(Unavailable), closing(events):
            for event in events:
                apply = self.users.add if event.kind == "PUT" else self.users.discard
                apply(event.kv.key)
                if not event.has_more:
                    self.revision = event.revision
                if self.revision >= revision:
                    return

    def on_compaction(self, error):
        self.revision = error.compact_revision - 1  # skips the changes that were compacted


class FixedCache(BuggyCache):
    def on_compaction(self, error):
        self.load()


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("cache_class", [BuggyCache, FixedCache], ids=["buggy_cache", "fixed_cache"])
def test_the_cache_has_every_key(quorumlog_cluster, cache_class):
    cache = cache_class(quorumlog_cluster.client())
    writer = quorumlog_cluster.client(timeout_s=30)
    with quorumlog_cluster.without_faults():
        writer.put("users/ada")
        revision = writer.put("users/bob").header.revision
    cache.catch_up(revision)
    assert cache.users == {b"users/ada", b"users/bob"}, "the cache lacks a key"
