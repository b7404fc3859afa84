"""Planted bugs of proposals: each applies a write twice, or one that was reported as refused."""

from dataclasses import replace
from random import Random

from raft.core.errors import Overloaded
from raft.core.types import Term
from raft.runtime.driver import Driver
from raft.runtime.node import Node
from raft.runtime.proposals.table import Proposals
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import (
    MembershipSettings,
    Profile,
    draw_short_logs,
    with_thin_links,
)


class _NothingWasSkipped(Proposals):
    def skipped(self, term: Term) -> None:
        pass


class RepeatsWhatWasSkipped(Node):
    """Retries a proposal because no entry told of it, although a snapshot replaced the entries."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.proposals.__class__ = _NothingWasSkipped
        return driver


class _RetriesAtOnce(Proposals):
    def retry_backlog(self) -> None:
        for batch in list(self._batches):
            if batch.request_id:
                self._retry(batch)
        super().retry_backlog()


class RepeatsTheUnanswered(Node):
    """Retries a proposal that another member has not answered yet (known bug 46)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.proposals.__class__ = _RetriesAtOnce
        return driver


class _ShedsInFlight(Proposals):
    def _shed(self, now_s: float, bytes_per_s: float) -> None:
        self.refuse(list(self._pending), lambda: Overloaded("the queue is too long"))


class ShedsWhatIsInFlight(Node):
    """Under overload, also refuses proposals that are already in the log."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.proposals.__class__ = _ShedsInFlight
        return driver


def links_are_overloaded(profile: Profile, random: Random) -> Profile:
    """No faults, except that many patient clients write over thin links."""
    profile = with_thin_links(without_parts(profile, PARTS), random)
    return replace(profile, voters=3, clients=12, think_ticks_max=0.3, timeout_ticks=60.0)


def many_are_skipped(profile: Profile, random: Random) -> Profile:
    """Snapshots replace logs while clients still wait for entries in them."""
    profile = draw_short_logs(profile, random)
    return replace(
        profile, membership=MembershipSettings(), voters=3, clients=6, timeout_ticks=200.0, crash_ticks=0.0
    )
