"""Lets clusters take turns on one machine."""

import asyncio
from collections.abc import Sequence

from quorumlog_cli.bench.cpu import MemberDied
from quorumlog_cli.bench.driver import DriverError
from tests.support.cluster.cluster import ClusterError, LocalCluster, Member

START_TIMEOUT_S = 60.0


class PausedCluster:
    """A cluster that is paused with SIGSTOP while another is measured. Its members keep their data and
    memory, but use no CPU or disk. The methods raise DriverError and MemberDied."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster

    def open(self) -> None:
        """Start the members, and pause them when they are healthy."""
        self._cluster.start()
        try:
            asyncio.run(self._cluster.wait_healthy(timeout_s=START_TIMEOUT_S))
        except ClusterError as error:
            raise DriverError(f"{self._cluster.kind} did not start: {error}") from None
        self.pause()

    def resume(self) -> int:
        """Resume the members, wait until they are healthy, and return the leader."""
        self.check_members()
        for index in range(len(self._cluster.members)):
            self._cluster.resume(index)
        try:
            asyncio.run(self._cluster.wait_healthy())
        except ClusterError as error:
            self.check_members()
            raise DriverError(f"{self._cluster.kind}: {error}") from None
        return self.leader()

    def pause(self) -> None:
        for index in self._cluster.running():
            self._cluster.pause(index)

    def leader(self) -> int:
        try:
            return asyncio.run(self._cluster.leader())
        except ClusterError as error:
            raise DriverError(f"{self._cluster.kind}: {error}") from None

    def check_members(self, members: Sequence[Member] = ()) -> None:
        """Raise MemberDied if any of `members` has exited. By default, check all members."""
        for member in members or self._cluster.members:
            if not member.is_running:
                raise MemberDied(f"{self._cluster.kind}: {member.name} exited:\n{member.log_tail()}")
