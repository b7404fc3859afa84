"""Planted bugs of the runtime, between a correct core and what the users of raft.Node are told.

Each is a Node in which one component is replaced by a class with one bug.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from raft.core.acks.types import AckSettings
from raft.core.errors import Overloaded, RaftError
from raft.core.messages import Message
from raft.core.ready import ReadState, Ready, StorageAppend
from raft.core.term_history import TermHistory
from raft.core.types import LogIndex, NodeId, Term
from raft.runtime.driver import Driver
from raft.runtime.log_stalls import StallDetector
from raft.runtime.log_writer import LogWriter
from raft.runtime.membership.first_vote import FirstVote
from raft.runtime.node import Node
from raft.runtime.proposals.table import Proposals
from raft.runtime.reads import Reads
from raft.runtime.snapshots.compaction import LogCompaction
from raft.runtime.snapshots.installer import Installer
from raft.semisync.plugin import SemiSync
from raft.semisync.verdict import Verdict
from raft.semisync.waits import AckWaits
from raft.testing.faults.environment import EnvironmentFaults
from raft.testing.faults.parts import PARTS, left_out
from raft.testing.faults.profile import (
    AckFaults,
    MembershipSettings,
    Profile,
    draw_short_logs,
    grows_from_one,
    links_are_thin,
)
from raft.testing.planted_bugs.ack_policy import policies_are_set
from raft.testing.planted_bugs.lost_data import disks_lose_much
from raft.transport.interface import IdentityRefused


class _RepliesAtOnce(Driver):
    def _carry_out(self, ready: Ready, outgoing: list[Message]) -> None:
        if ready.append is not None:
            outgoing.extend(ready.append.replies)
            ready.append = replace(ready.append, replies=())
        super()._carry_out(ready, outgoing)


class RepliesBeforeWrite(Node):
    """Sends votes and acknowledgements with the other messages, while it still writes (known bug 14)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.__class__ = _RepliesAtOnce
        return driver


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
    """Retries a proposal that another member has not answered yet (known bug 36)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.proposals.__class__ = _RetriesAtOnce
        return driver


class _ShedsInFlight(Proposals):
    def _shed(self, now_s: float, bytes_per_s: float) -> None:
        self.refuse(list(self._waiters), lambda: Overloaded("the queue is too long"))


class ShedsWhatIsInFlight(Node):
    """Under overload, also refuses proposals that are already in the log."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.proposals.__class__ = _ShedsInFlight
        return driver


def links_are_overloaded(profile: Profile, random: Random) -> Profile:
    """No faults, except that many patient clients write over thin links."""
    profile = links_are_thin(left_out(profile, PARTS), random)
    return replace(profile, voters=3, clients=12, think_ticks_max=0.3, timeout_ticks=60.0)


class _ServesWhatIsThere(Reads):
    def confirmed(self, state: ReadState, applied_index: LogIndex) -> None:
        super().confirmed(ReadState(state.position, 0), applied_index)


class ReadsBeforeApplied(Node):
    """Answers a read when it is confirmed, before its index is applied (dissertation 6.4)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.reads.__class__ = _ServesWhatIsThere
        return driver


class _CutsBehindApplied(LogCompaction):
    def compact(self) -> None:
        self._applier.flushed_index = self._parts.core.applied_index
        super().compact()


class CompactsWhatIsApplied(Node):
    """Cuts the log up to what is applied, even if it is not flushed (known bug 18)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.compaction.__class__ = _CutsBehindApplied
        return driver


class _HoldsNothing(LogWriter):
    def submit(self, append: StorageAppend) -> bool:
        is_done = super().submit(append)
        self.release()
        return is_done


class MarkBeforeState(Node):
    """Lets the log start after a snapshot that is not the state yet (etcd #10219, PR 11888; known bug 19)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.writer.__class__ = _HoldsNothing
        return driver


class _WritesLast(LogWriter):
    def _write_next(self) -> None:
        if len(self._waiting) > 1 and not any(append.snapshot for append in self._waiting):
            kept: Sequence[StorageAppend] = self._waiting[-1:]
            self._written(self._waiting[:-1])
            self._waiting = list(kept)
        super()._write_next()


class WritesTheLastOfMany(Node):
    """Writes only the last of the appends that have gathered, as if it stood for all."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.writer.__class__ = _WritesLast
        return driver


class _SeesNoStall(StallDetector):
    def tick(self, ticks: int, job: int, flush_progress: object = None) -> None:
        pass


class LeadsWithHungDisk(Node):
    """Does not notice that a write of its log never returns, and leads on (hashicorp/raft #503; known bug
    31)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.stall_detector.__class__ = _SeesNoStall
        return driver


class _BelievesItsDisk(FirstVote):
    def peer_remembers(self, start: int) -> None:
        pass


class BelievesItsDisk(Node):
    """Votes on although others remember it at a start that its disk does not know."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.first_vote.__class__ = _BelievesItsDisk
        return driver


class FoundsByMajority(Node):
    """Founds a new cluster as soon as a majority is there. So a member with an emptied disk and a late one
    found it anew, without the member that has the acknowledged data."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.first_vote._is_founding = False
        return driver


class _HeedsNoRefusal(Driver):
    def on_fatal(self, error: RaftError) -> None:
        if not isinstance(error, IdentityRefused):
            super().on_fatal(error)


class FoundsAnew(Node):
    """Founds its cluster once more with an empty disk, and goes on although the members that have joined
    since refuse it."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.__class__ = _HeedsNoRefusal
        return driver


class _TakesAnyHistory(Installer):
    def compare(self, sender: NodeId, terms: TermHistory) -> None:
        pass


class TakesAnyHistory(Node):
    """Takes a snapshot without asking whether it has what is committed here."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        assert driver.snapshots is not None
        driver.snapshots.installer.__class__ = _TakesAnyHistory
        return driver


class _BelievesTheNewest(SemiSync):
    def on_ready(self, ready: Ready) -> None:
        super().on_ready(ready)
        if ready.membership is not None:
            self.waits.policy_committed(ready.membership.effective.ack, 0)


class LiftedByWhatIsAppended(Node):
    """Answers writes by a state of the policy that is only appended, and may be rolled back."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.__class__ = _BelievesTheNewest
        return driver


class _WaitsForNobody(AckWaits):
    def policy_committed(self, settings: AckSettings, index: LogIndex) -> None:
        super().policy_committed(settings, index)
        self.is_on = False


class PolicyForThoseWhoAsk(Node):
    """Lets only those writes wait whose callers ask for it, though the policy is for all."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.waits.__class__ = _WaitsForNobody
        return driver


class _DegradesAlone(AckWaits):
    def overdue(self, sequences: Sequence[int]) -> None:
        super().overdue(sequences)
        for sequence in sequences:
            waiter = self._waiters.get(sequence)
            if waiter is not None:
                self._end_all(self._rule(waiter.kind), [(waiter, Verdict.LIFTED)])


class DegradesAlone(Node):
    """Answers each write when its time is over, without waiting for the entry that allows it (as MySQL's
    rpl_semi_sync_source_timeout)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.semisync.waits.__class__ = _DegradesAlone
        return driver


# Conditions that make these bugs show


def disks_are_old(profile: Profile, random: Random) -> Profile:
    """Members return with older disks, one after the other."""
    return replace(disks_lose_much(profile, random), lose_data=0.0, older_disks=0.9)


def disks_are_emptied_early(profile: Profile, random: Random) -> Profile:
    """Disks are emptied while some members have not started yet, and no other fault separates them."""
    return replace(
        disks_are_old(profile, random),
        voters=3,
        core=replace(profile.core, election_timeout_ticks=6),
        crash_ticks=25.0,
        crash_all=0.0,
        down_ticks_max=4.0,
        partition_ticks=0.0,
        environment=EnvironmentFaults(),
    )


def short_logs_grow_from_one(profile: Profile, random: Random) -> Profile:
    """A member that returns with another history is sent a snapshot."""
    profile = grows_from_one(profile, random)
    return replace(
        profile,
        snapshots=replace(
            profile.snapshots, compacts=True, segment_bytes=1024, log_bytes_max=0, flush_share=1.0
        ),
    )


def many_are_skipped(profile: Profile, random: Random) -> Profile:
    """Snapshots replace logs while clients still wait for entries in them."""
    profile = draw_short_logs(profile, random)
    return replace(
        profile, membership=MembershipSettings(), voters=3, clients=6, timeout_ticks=200.0, crash_ticks=0.0
    )


def a_disk_hangs(profile: Profile, random: Random) -> Profile:
    """No faults, except for disks that hang forever."""
    profile = left_out(profile, PARTS)
    core = replace(profile.core, pre_vote=True, check_quorum=True)
    return replace(profile, voters=3, core=core, environment=EnvironmentFaults(lasting=("stalled",)))


def policies_are_missed(profile: Profile, random: Random) -> Profile:
    """There is a leader most of the time, many clients write, and some member is cut off."""
    profile = policies_are_set(left_out(profile, PARTS), random)
    return replace(
        profile,
        voters=3,
        core=replace(profile.core, pre_vote=True, check_quorum=True),
        acks=AckFaults(change_ticks=10.0),
        clients=6,
        timeout_ticks=60.0,
        read_share=0.0,
        compare_share=0.0,
    )
