"""A real etcd with one member, and etcdctl. quorumlog has the same protocol, so etcd shows the right answers.

It is 3.5.1, unless QUORUMLOG_TEST_ETCD names another, as in tests/interop/test_etcd_releases.py.
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

import pytest

from tests.support.cluster.cluster import ETCD_VARIABLE, LocalCluster, Member, etcd_tool, etcd_version
from tests.support.servers.process import INSTALLED

ETCDCTL = etcd_tool("etcdctl")


@cache
def etcd_release() -> tuple[int, ...]:
    """Return the version of the etcd that tests compare with, such as (3, 5, 1)."""
    return tuple(map(int, etcd_version().split(".")))


@contextmanager
def running_etcd(directory: Path) -> Iterator[Member]:
    """Run an etcd with its files in `directory`."""
    with LocalCluster(directory, kind="etcd", size=1, extra_args=["--unsafe-no-fsync"]) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster.members[0]


@contextmanager
def running_installed_etcd(directory: Path) -> Iterator[Member]:
    """The same with Debian's etcd in place of 3.5.1. Skips the test if that is missing.

    3.5.1 can crash if it commits while a watch catches up, since it reads the events without their lock.
    """
    path = Path(os.environ.get(ETCD_VARIABLE) or f"{INSTALLED}/bin/etcd")
    if not path.exists():
        pytest.skip("etcd is not installed")
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(ETCD_VARIABLE, str(path))
            member = stack.enter_context(running_etcd(directory))
        yield member
