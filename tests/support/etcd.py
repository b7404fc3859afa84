"""A real etcd 3.5.1 with one member, and etcdctl. quorumlog has the same protocol, so etcd shows the right
answers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.cluster.cluster import ETCD_VARIABLE, LocalCluster, Member, program
from tests.support.servers.process import INSTALLED

ETCDCTL = program("etcdctl")


@contextmanager
def running_etcd(directory: Path) -> Iterator[Member]:
    """Run an etcd with its files in `directory`."""
    with LocalCluster(directory, kind="etcd", size=1, extra_args=["--unsafe-no-fsync"]) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster.members[0]


@contextmanager
def running_installed_etcd(directory: Path) -> Iterator[Member]:
    """The same with the etcd of tests/install-servers. Skips the test if that is missing.

    3.5.1 can crash if it commits while a watch catches up, since it reads the events without their lock.
    """
    path = Path(INSTALLED, "bin", "etcd")
    if not path.exists():
        pytest.skip("etcd is not installed")
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(ETCD_VARIABLE, str(path))
            member = stack.enter_context(running_etcd(directory))
        yield member
