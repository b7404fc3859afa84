"""A real etcd 3.5.1 with one member, and etcdctl. quorumlog has the same protocol, so etcd shows the right
answers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster.cluster import LocalCluster, Member, program

ETCDCTL = program("etcdctl")


@contextmanager
def running_etcd(directory: Path) -> Iterator[Member]:
    """Run an etcd with its files in `directory`."""
    with LocalCluster(directory, kind="etcd", size=1, extra_args=["--unsafe-no-fsync"]) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster.members[0]
