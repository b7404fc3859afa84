"""Members that run a JsonMachine compare their states, and stop serving if theirs is wrong (ADR 0041).

Each member sends the others a StateReport once per election timeout, and sooner when it has news.
A report is complete in itself, so any may be lost. The receiver judges only its own state:

    failures    At the first command on which the two disagree, the member where it failed has diverged.
    digests     The leader names an index that nobody has passed yet, and all hash their state there. If the
                program has a version, a member has diverged if a majority of the voters has another digest.
                If all have answered without a majority, the largest group wins, and then the lowest id.

    serving --diverges--> diverged --restart--> rebuilding --snapshot--> serving
       |                                            ^-- a new member starts here
       '--a command of a newer version--> outdated --restart with that version--> serving

A member votes and stores the log in all of these states, so the cluster keeps its quorum. A diverged member
waits for a restart, since the same program would diverge again. If an earlier process applied the command,
the restart has already happened. The machine records a divergence durably before anything else is done.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raft.core.errors import StateDiverged, Stopping, TransferFailed, UpgradeRequired
from raft.core.messages import StateReport
from raft.core.placement import LeaderReason
from raft.core.types import LogIndex, NodeId
from raft.runtime.applier import Applier
from raft.runtime.json_state.failures import Failures
from raft.runtime.json_state.files import Rebuild
from raft.runtime.json_state.replica import Replica
from raft.runtime.parts import Parts
from raft.runtime.snapshots.snapshots import Snapshots

logger = logging.getLogger(__name__)

REPORT_LIFETIME_PERIODS: Final = 3
"""A period is an election timeout."""

NEWS_INTERVAL_TICKS: Final = 4
"""A stream of failed commands is saved and reported at most this often."""

HANDOVER_PERIODS: Final = 10
"""The time between attempts to hand over. One that fails holds up writes for a period."""

DIGEST_PERIODS_MIN: Final = 3
DIGEST_BYTES_PER_PERIOD: Final = 100_000
"""A larger state is hashed less often, so that hashing takes less than a hundredth of the time."""


@dataclass(slots=True)
class _Peer:
    """Another member's latest report."""

    report: StateReport
    failures: Failures | None
    """None if that member has no usable state."""
    received_ticks: int
    compared_index: LogIndex = 0
    has_diverged: bool = False
    """Whether a command failed there that succeeded here."""


class Comparison:
    """Owned by the driver; all methods run on the event loop's thread."""

    def __init__(
        self,
        replica: Replica[Any],
        parts: Parts,
        applier: Applier,
        snapshots: Snapshots,
        *,
        period_ticks: int,
        stopped_serving: Callable[[Callable[[], Stopping]], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        """`stopped_serving` gets a function that makes the error for pending calls. `failed` gets a fatal
        error."""
        self._replica = replica
        self._parts = parts
        self._core = parts.core
        self._applier = applier
        self._snapshots = snapshots
        self._period_ticks = period_ticks
        self._stopped_serving = stopped_serving
        self._failed = failed
        self._peers: dict[NodeId, _Peer] = {}
        self._ticks = self._digest_ticks = self._leader_ticks = self._next_news_ticks = 0
        self._next_handover_ticks = 0
        self._news: object = None
        self._saved_index: LogIndex = 0
        self._is_saving = False
        self.mismatched: set[NodeId] = set()
        """The members whose state differed from this one's when they were last compared."""
        self.refusal: Callable[[], Stopping] | None = None
        """Makes the error for calls, while this member does not serve."""
        snapshots.may_ask = not self._is_new

    @property
    def problem(self) -> str:
        if self.refusal is not None:
            return str(self.refusal())
        if self._replica.rebuild is not None:
            return f"waiting for another member's state: {self._replica.rebuild.reason}"
        return self._replica.save_error

    @property
    def _is_new(self) -> bool:
        rebuild = self._replica.rebuild
        return rebuild is not None and not rebuild.applied_index

    def version_of(self, command: bytes) -> int:
        """Return the version with which to propose a command. Raises Stopping unless this member serves."""
        if self.refusal is not None:
            raise self.refusal()
        return self._replica.version_of(command)

    def tick(self) -> None:
        self._ticks += 1
        is_periodic = self._ticks % self._period_ticks == 0
        if is_periodic:
            self._forget_absent()
            if self._snapshots.is_lost and self._core.leadership is not None:
                self._hand_over()
        self._check_version()
        if self._is_new:
            self._fetch_first_state()
        elif not self._snapshots.is_lost:
            self._begin_digest_round()
            self._compare_digests()
        replica, connected = self._replica, self._parts.transport.connected()
        news = (replica.failures.last_index, replica.last_digest, self._snapshots.is_lost, connected)
        has_news = news != self._news and self._ticks >= self._next_news_ticks
        if has_news:
            self._news, self._next_news_ticks = news, self._ticks + NEWS_INTERVAL_TICKS
        if has_news or is_periodic or self._is_new:
            self._save_failures()
            self._send(connected)

    def received(self, report: StateReport) -> None:
        try:
            failures = Failures.decode(report.failures) if report.failures else None
        except ValueError:
            return  # malformed, and dropped like any such message
        if report.sender not in self._parts.members.effective:
            return
        peer = self._peers[report.sender] = _Peer(report, failures, self._ticks)
        if self._snapshots.is_lost:
            return
        if report.next_digest_index:
            self._replica.request_digest(report.next_digest_index)
        self.compare_failures()
        self._compare_digests()
        if failures is None or peer.has_diverged:
            self._send([report.sender])  # it is waiting for a state, or must learn that it has diverged

    def restored(self) -> None:
        """Serve again, now that a snapshot has replaced the state."""
        self.refusal = None
        self.mismatched.clear()
        self._peers.clear()

    def _send(self, receivers: Iterable[NodeId], next_digest_index: LogIndex = 0) -> None:
        core, replica = self._core, self._replica
        failures = () if self._snapshots.is_lost else tuple(replica.failures.encode())
        body = (replica.applied_index, failures, *replica.last_digest, next_digest_index)
        self._parts.transport.send([StateReport(core.node_id, to, core.term, *body) for to in receivers])

    def _forget_absent(self) -> None:
        oldest = self._ticks - REPORT_LIFETIME_PERIODS * self._period_ticks
        self._peers = {node_id: peer for node_id, peer in self._peers.items() if peer.received_ticks > oldest}
        self.mismatched.intersection_update(self._parts.members.effective)

    # Failures

    def compare_failures(self) -> None:
        """Compare as much of each report as this member has applied."""
        replica = self._replica
        for node_id, peer in self._peers.items():
            through = min(peer.report.applied_index, replica.applied_index)
            if peer.failures is None or through <= peer.compared_index or not self._can_judge:
                continue
            peer.compared_index = through
            difference = replica.failures.first_difference(peer.failures, through)
            if difference is None:
                continue
            index, failed_here, is_exact = difference
            command = f"the command at index {index}" if is_exact else f"a command up to index {index}"
            if failed_here:
                self.mismatched.add(node_id)
                self._diverge(
                    f"{command} raised an exception here, but succeeded at member {node_id:x}",
                    failed_index=index if is_exact else 0,
                    was_restarted=index <= replica.inherited_index,
                )
            else:
                peer.has_diverged = True
                self._note_mismatch(node_id, f"{command} raised an exception there, but succeeded here")

    def _save_failures(self) -> None:
        failures = self._replica.failures
        if (
            failures.last_index > max(self._saved_index, self._replica.inherited_index)
            and not self._is_saving
        ):
            self._saved_index, self._is_saving = failures.last_index, True
            write = partial(self._replica.files.write_failures, failures.encode())
            self._parts.flush_worker.submit(write, self._saved)

    def _saved(self, _: object, error: BaseException | None) -> None:
        self._is_saving = False
        if error is not None:
            self._failed(error)

    # Digests

    def _begin_digest_round(self) -> None:
        periods = max(DIGEST_PERIODS_MIN, self._replica.image_bytes // DIGEST_BYTES_PER_PERIOD)
        if self._core.leadership is None or not self._peers:
            self._digest_ticks = self._ticks
        elif self._ticks >= self._digest_ticks + periods * self._period_ticks:
            self._digest_ticks = self._ticks
            index = self._core.log.last_index
            self._send(self._peers, next_digest_index=index)
            self._replica.request_digest(index)

    def _compare_digests(self) -> None:
        index, own = self._replica.last_digest
        if not own or not self._can_judge:
            return
        groups: defaultdict[str, set[NodeId]] = defaultdict(set, {own: {self._core.node_id}})
        answered = {self._core.node_id}
        for node_id, peer in self._peers.items():
            if peer.failures is None or peer.has_diverged:
                answered.add(node_id)
            elif peer.report.digest_index == index:
                answered.add(node_id)
                groups[peer.report.digest].add(node_id)
                if peer.report.digest == own:
                    self.mismatched.discard(node_id)
                else:
                    self._note_mismatch(node_id, f"the digests at index {index} do not match")
        if len(groups) == 1 or not self._replica.version:
            return
        membership = self._parts.members.view.committed
        best = max(groups.values(), key=lambda group: (len(group & membership.voters), -min(group)))
        if best is not groups[own] and (membership.has_quorum(best) or membership.voters <= answered):
            self._diverge(f"its digest at index {index} does not match that of member {min(best):x}")

    def _note_mismatch(self, node_id: NodeId, reason: str) -> None:
        if node_id not in self.mismatched:
            self.mismatched.add(node_id)
            logger.error("the state of member %x differs from this one: %s", node_id, reason)

    # Not serving

    @property
    def _can_judge(self) -> bool:
        return not self._snapshots.is_lost and not self._snapshots.installer.is_busy

    def _diverge(self, reason: str, failed_index: LogIndex = 0, *, was_restarted: bool = False) -> None:
        replica = self._replica
        index = max(replica.applied_index, replica.inherited_index)
        replica.discard(Rebuild(reason, index, failed_index))
        self._send(self._peers)  # a last report of this state, so that the others see the difference too
        self._snapshots.installer.lose_state()
        self._snapshots.may_ask = was_restarted
        advice = "It is fetching another member's state"
        if not was_restarted:
            advice = "What to do: upgrade or fix the program, and restart it. It then fetches the right state"
        self._stop_serving(partial(StateDiverged, f"this member's state has diverged: {reason}. {advice}"))

    def _check_version(self) -> None:
        if self.refusal is None and (needed := self._applier.needed_version or self._replica.needed_version):
            own = f"version {self._replica.version}" if self._replica.version else "no version"
            text = f"the next command needs version {needed} of the program, and this member has {own}"
            self._stop_serving(partial(UpgradeRequired, f"{text}. What to do: upgrade it"))

    def _stop_serving(self, refusal: Callable[[], Stopping]) -> None:
        self.refusal = refusal
        logger.error("this member stops serving: %s", refusal())
        self._stopped_serving(refusal)

    def _hand_over(self) -> None:
        """Transfer leadership to a voter with a state. Followers that are behind the log get a snapshot only
        from the leader."""
        voters = self._parts.members.view.effective.voters
        successors = [
            (peer.report.applied_index, node_id)
            for node_id, peer in self._peers.items()
            if node_id in voters
            and peer.failures is not None
            and not peer.has_diverged
            and peer.report.applied_index + 1 >= self._core.log.first_index
        ]
        if not successors or self._ticks < self._next_handover_ticks:
            return
        self._next_handover_ticks = self._ticks + HANDOVER_PERIODS * self._period_ticks
        _, successor = max(successors)
        try:
            self._core.transfer_leadership(successor, LeaderReason.STATE_LOST)
        except TransferFailed as error:
            logger.warning("this member leads without a usable state, and cannot hand over: %s", error)

    def _fetch_first_state(self) -> None:
        """Ask for a snapshot once the log has caught up. An earlier one would replace the log, whose old
        commands `Node.committed` could then not yield."""
        core, members = self._core, self._parts.members
        if not core.leader or core.node_id not in members.committed or self._snapshots.installer.is_busy:
            return
        self._leader_ticks += 1
        reports = [peer.report for peer in self._peers.values()]
        if donors := [report.applied_index for report in reports if report.failures]:
            self._snapshots.may_ask |= core.commit_index >= max(donors)
        elif {report.sender for report in reports if not report.applied_index} >= set(members.others):
            logger.warning("no member with a state is left: replaying the log on this member's initial state")
            self._replica.keep()
            self._snapshots.installer.keep_state()
        elif self._leader_ticks >= self._period_ticks:
            self._snapshots.may_ask = True  # members of older releases send no reports
