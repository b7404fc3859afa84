"""Applied writes that wait for the acknowledgements required by the ack policy or by their caller.

    proposals -> begin -> waiting -> one of Verdict: the caller gets the result, or PolicyUnmet

Writes are evaluated once per driver turn, after its entries are applied, and only if something changed: a
member's progress, the policy or its state, the term, or the local applied index. The leader reports member
progress before it reports a commit, so a write is not evaluated against a stale report. A follower that
accepts a commit offer (raft/core/follower_commit.py) knows of two copies, and needs a report only for more.

A write waits from the time it is applied until the policy's or the caller's timeout, but never past the
proposal's deadline. Under `degrade`, a write without its own request waits for the leader's entry that
declares the cluster degraded. A leader that has lost its majority cannot commit that entry, so it never
reports that a majority was enough.

An *ack barrier* waits for the last committed entry as if it were a write. A member that has an entry has all
earlier entries, so the verdict covers everything that the caller has written or read. After a barrier without
a request times out, later ones fail fast until the policy is met for its entry: they could not finish sooner.

Waiting writes are grouped by request and kept in log order, so a report costs one check per group plus one
per finished write. They count against the proposal limits. Each has a future but no task. A crash ends the
wait, but the writes remain committed.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from raft.common.deadlines import Deadlines
from raft.core.acks.policy import AckView
from raft.core.acks.types import NO_ACKS, AckPolicy, AckRequirement, AckSettings, AckStage, AckState
from raft.core.errors import RaftError
from raft.core.types import NO_NODE, LogIndex, NodeId, Term
from raft.semisync.requests import AckedResult, AckRequest, PolicyUnmet
from raft.semisync.stats import AckCounters
from raft.semisync.verdict import Thresholds, Verdict, compute_thresholds

logger = logging.getLogger(__name__)


class LogPosition(Protocol):
    """The index and term of a committed entry, such as a `Command`."""

    @property
    def index(self) -> LogIndex: ...
    @property
    def term(self) -> Term: ...


class _GroupKey(NamedTuple):
    """The key by which waiting writes are grouped. A group shares one `Thresholds`."""

    request: AckRequest | None
    """The write's request, with its timeout, if any, normalized to 1 ms."""
    is_exempt: bool
    """The write is exempt from the cluster's policy."""
    is_barrier: bool = False
    """Barriers form a separate group, since they may be ahead of writes that are not yet applied."""


_BARRIER: Final = _GroupKey(AckRequest(), is_exempt=False, is_barrier=True)
_TIMEOUT_ONLY_REQUEST: Final = AckRequest(timeout_ms=1)


def _group_key(request: AckRequest | None, *, is_exempt: bool) -> _GroupKey:
    if request is not None and request.timeout_ms is not None:
        asks = request.asks
        request = AckRequest(request.replicas, request.stage, 1) if asks else _TIMEOUT_ONLY_REQUEST
    return _GroupKey(request, is_exempt)


class _Waiter:
    __slots__ = (
        "begin_s",
        "due_s",
        "future",
        "group_key",
        "has_waited",
        "index",
        "is_overdue",
        "request",
        "result",
        "sequence",
        "size",
        "term",
    )

    def __init__(
        self,
        sequence: int,
        future: asyncio.Future[object],
        command: LogPosition,
        result: object,
        request: AckRequest | None,
        size: int,
        begin_s: float,
        due_s: float,
        key: _GroupKey,
    ) -> None:
        self.sequence = sequence
        self.future = future
        self.index = command.index
        self.term = command.term
        self.result = result
        self.request = request
        self.size = size
        self.begin_s = begin_s
        self.due_s = due_s
        """The deadline of its proposal."""
        self.group_key = key
        self.has_waited = self.is_overdue = False

    def overdue_s(self, wait_timeout_ms: int) -> float:
        """Return the time at which the wait times out."""
        request = self.request
        own_ms = None if request is None else request.timeout_ms
        return self.begin_s + (own_ms or wait_timeout_ms) / 1000.0


class AckWaits:
    """The applied writes that wait for acknowledgements. Owned by the driver; all methods run on the event
    loop's thread. `want(applied)` asks the leader for progress reports, optionally with applied indexes. It
    is repeated every `want_ticks`.

    * Each of `_waiters` is in exactly one of `_groups`, and no group is empty. `count` and `bytes` are their
      sums. `_overdue` has those with `is_overdue`.
    * `_new_waiters` have not been evaluated, and have no deadline for their timeout yet. `_deadlines` may
      name waiters that are gone.
    * `is_on` and `wait_s` follow from `settings`. `is_on` implies `is_needed`, which is never reset.
    * `_thresholds` are valid for the current `settings`, `view` and `_term`, and for `_applied_index` if a
      request or the policy has the APPLIED stage. Clearing them sets `needs_evaluation` if anybody waits.
    * `_request_count` covers a proposal from `request_began` to `request_ended`, and again while it waits.
      `_applied_request_count` is a part of it.
    """

    def __init__(
        self,
        *,
        own_id: NodeId,
        clock: Callable[[], float],
        deadlines: Deadlines[int],
        want: Callable[[bool], None],
        want_ticks: int,
    ) -> None:
        self._own_id = own_id
        self._clock = clock
        self._deadlines = deadlines
        self._want = want
        self._want_ticks = self._ticks_until_renewal = want_ticks
        self.counters = AckCounters()
        self.settings: AckSettings = NO_ACKS
        """The committed policy and its state."""
        self.is_on = False
        """Whether a policy is on, in which case every write waits."""
        self.wait_s = 0.0
        """The policy's timeout, in seconds; 0 if it is off."""
        self.is_needed = False
        """Whether a policy has ever been on, or a local caller has requested acknowledgements. Until then,
        writes bypass this class."""
        self._policy_begin_index: LogIndex = 0
        """Entries up to this index predate the policy, and do not wait for it."""
        self._timed_out_barrier_index: LogIndex = 0
        """The log index of the last barrier that timed out."""
        self.view: AckView | None = None
        self.seen_s: dict[NodeId, float] = {}
        """When each member last made progress, as seen here."""
        self.needs_evaluation = False
        self._waiters: dict[int, _Waiter] = {}
        self._groups: dict[_GroupKey, dict[int, _Waiter]] = {}
        """Writes that share their thresholds. Their timeouts may differ."""
        self._overdue: dict[int, _Waiter] = {}
        """Writes that have timed out, but still wait for the entry that declares the cluster degraded."""
        self._new_waiters: list[_Waiter] = []
        self._thresholds: dict[_GroupKey, Thresholds] = {}
        """A cache, cleared whenever an input of the thresholds changes."""
        self.count = 0
        """The number of waiting writes."""
        self.bytes = 0
        """The total size of their commands. Results are also held, but not counted."""
        self._request_count = 0
        """The number of proposals, applied or not, that have their own ack request."""
        self._applied_request_count = 0
        self._term: Term = 0
        self._applied_index: LogIndex = 0
        self._net_since_s = self._last_tick_s = 0.0

    # Requests for progress reports

    def request_began(self, request: AckRequest) -> None:
        """Count a new proposal with a request of its own."""
        self._count_request(request, 1)
        if self._request_count == 1 or (request.wants_applied and self._applied_request_count == 1):
            self.request_reports()

    def request_ended(self, request: AckRequest) -> None:
        """Stop counting a proposal's request, because the proposal was applied or failed."""
        self._count_request(request, -1)

    def request_reports(self) -> None:
        """Renew the request for progress reports, which expires at the leader, if any write needs them."""
        if self._request_count:
            self._want(self._applied_request_count > 0)

    # Starting a wait

    def begin(
        self,
        sequence: int,
        future: asyncio.Future[object],
        command: LogPosition,
        result: object,
        request: AckRequest | None,
        size: int,
        due_s: float,
    ) -> None:
        """Start the wait for a locally applied write. If `request` is None, the caller gets only `result`.
        `due_s` is the proposal's deadline, at which the owner calls `expired`."""
        is_exempt = not self.is_on or command.index <= self._policy_begin_index
        if is_exempt and (request is None or not request.asks):
            future.set_result(self._reply_without_policy(command, result, request))
            return
        key = _group_key(request, is_exempt=is_exempt)
        self._add(_Waiter(sequence, future, command, result, request, size, self._clock(), due_s, key))

    def begin_barrier(
        self,
        sequence: int,
        future: asyncio.Future[object],
        committed: LogPosition,
        request: AckRequest | None,
        due_s: float,
    ) -> None:
        """Start an ack barrier for `committed`, the position of the last committed entry."""
        key = (
            _BARRIER
            if request is None
            else _group_key(request, is_exempt=not self.is_on)._replace(is_barrier=True)
        )
        waiter = _Waiter(
            sequence, future, committed, None, request or AckRequest(), 0, self._clock(), due_s, key
        )
        self._add(waiter)
        if request is not None:
            if request.asks:
                self.request_reports()
            return
        thresholds = self._thresholds_for(_BARRIER)
        if thresholds.view is not None and thresholds.met_index < self._timed_out_barrier_index:
            waiter.is_overdue = True
            self._overdue[sequence] = waiter

    def _add(self, waiter: _Waiter) -> None:
        self._waiters[waiter.sequence] = waiter
        self._groups.setdefault(waiter.group_key, {})[waiter.sequence] = waiter
        self._new_waiters.append(waiter)
        self.count += 1
        self.bytes += waiter.size
        if waiter.request is not None:
            self._count_request(waiter.request, 1)
        self.needs_evaluation = True

    def _reply_without_policy(
        self, command: LogPosition, result: object, request: AckRequest | None
    ) -> object:
        if request is None:
            return result
        acked = 0
        view = self.view
        if view is not None and view.term == command.term:
            # A lower bound, since the last report may be stale.
            acked = sum(
                member.persisted_index >= command.index and node_id != view.leader
                for node_id, member in view.members.items()
            )
        return AckedResult(result, command.index, command.term, True, acked, 0, None)

    # Reports from the leader

    def progress_reported(self, view: AckView) -> None:
        if view.leader == NO_NODE:
            # No leader is known. Keep the last leader's report: it is still true, and without that leader's
            # id its own copy would count as an acknowledgement. Members or labels may have changed since.
            if self.view is not None:
                self.view = self.view._replace(membership=view.membership)
                self._invalidate_thresholds()
            return
        now_s = self._clock()
        self.is_needed = True
        before, self.view = self.view, view
        known = before.members if before is not None and before.term == view.term else {}
        for node_id, member in view.members.items():
            old = known.get(node_id)
            if old is None or member.persisted_index > old.persisted_index:
                self.seen_s[node_id] = now_s
            elif member.persisted_index < old.persisted_index:
                self.counters.wait_pos_backtraverse += 1
        for node_id in self.seen_s.keys() - view.members.keys():
            del self.seen_s[node_id]
        if self._waiters:
            self.counters.net_waits += 1
            self.counters.net_wait_time_us += max(int((now_s - self._net_since_s) * 1e6), 0)
            self._net_since_s = now_s
        self._invalidate_thresholds()

    def policy_committed(self, settings: AckSettings, index: LogIndex) -> None:
        """Adopt the policy and its state, which the entry at `index` committed."""
        if settings == self.settings:
            return
        before, self.settings = self.settings, settings
        if settings.policy.is_on and not self.is_on:
            # The leader does not monitor older writes either, so it would never degrade because of them.
            self._policy_begin_index = index
        if settings.policy != before.policy:
            self._timed_out_barrier_index = 0
        self.is_on = settings.policy.is_on
        self.is_needed |= self.is_on
        timeout_ms = settings.policy.wait_timeout_ms
        self.wait_s = timeout_ms / 1000 if self.is_on else 0.0
        if timeout_ms != before.policy.wait_timeout_ms:
            for waiter in self._waiters.values():
                self._add_deadline(waiter.overdue_s(timeout_ms), waiter)
        if settings.state is not before.state:
            level = logging.WARNING if settings.state is AckState.DEGRADED else logging.INFO
            logger.log(level, "the ack policy's state is %s", settings.state.value)
        self._invalidate_thresholds()

    def term_began(self, term: Term) -> None:
        if term > self._term:
            self._term = term
            self._invalidate_thresholds()

    def evaluate(self) -> None:
        """Complete all writes whose wait is over. Call this after each turn in which `needs_evaluation` is
        set."""
        self.needs_evaluation = False
        for key, waiters in list(self._groups.items()):
            thresholds = self._thresholds_for(key)
            ended = _finished_prefix(thresholds, waiters.values())
            if len(ended) < len(waiters) and thresholds.possible_index is not None:
                # The newest writes may be unable to meet the policy, so also scan from the end.
                ended += reversed(_finished_prefix(thresholds, reversed(waiters.values())))
            if ended:
                self._complete_all(thresholds, ended)
        # A write with a shorter timeout may be queued behind others that are still waiting.
        for waiter in list(self._overdue.values()):
            self._evaluate_one(waiter)
        new_waiters, self._new_waiters = self._new_waiters, []
        for waiter in new_waiters:
            if waiter.sequence in self._waiters:
                self._wait(waiter)

    def record_applied(self, index: LogIndex) -> None:
        """Record the local applied index, which matters only for the APPLIED stage."""
        self._applied_index = index
        if self._applied_request_count or self.settings.policy.requirement.stage is AckStage.APPLIED:
            self._invalidate_thresholds()

    def seen_ago_ms(self, node_id: NodeId) -> int | None:
        """Return how long ago a member last made progress; None if it has made none yet."""
        seen_s = self.seen_s.get(node_id)
        return None if seen_s is None else max(int((self._clock() - seen_s) * 1000.0), 0)

    def tick(self, now_s: float) -> None:
        """Advance one tick. Called after the driver's turn, so that reports received before a deadline
        count."""
        if now_s < self._last_tick_s:
            self.counters.timefunc_failures += 1
        self._last_tick_s = now_s
        self.overdue(self._deadlines.pop_due(now_s))
        self._ticks_until_renewal -= 1
        if self._ticks_until_renewal <= 0:
            self._ticks_until_renewal = self._want_ticks
            self.request_reports()

    def overdue(self, sequences: Sequence[int]) -> None:
        """Evaluate the writes whose wait has timed out."""
        for sequence in sequences:
            waiter = self._waiters.get(sequence)
            if waiter is None or waiter.is_overdue:
                continue
            overdue_s = waiter.overdue_s(self.settings.policy.wait_timeout_ms)
            if overdue_s > self._clock():
                # The policy has a longer timeout now.
                self._add_deadline(overdue_s, waiter)
                continue
            waiter.is_overdue = True
            self._overdue[sequence] = waiter
            self._record_timeout(waiter)
            self._evaluate_one(waiter)

    def expired(self, sequence: int) -> None:
        """End a write's wait because its proposal's deadline has passed."""
        waiter = self._waiters.get(sequence)
        if waiter is None:
            return
        if not waiter.is_overdue:
            self._record_timeout(waiter)
        thresholds = self._thresholds_for(waiter.group_key)
        verdict = thresholds.of(waiter.index, waiter.term, is_overdue=True) or thresholds.failure(waiter.term)
        self._complete_all(thresholds, [(waiter, verdict)])

    def fail_all(self) -> None:
        """End all waits because this node is stopping. The writes are committed, but their replication is
        unknown."""
        for waiter in list(self._waiters.values()):
            self._complete(waiter, Verdict.UNKNOWN, self._thresholds_for(waiter.group_key), 0)

    # Internals

    def _record_timeout(self, waiter: _Waiter) -> None:
        self.counters.wait_timeouts += 1
        if waiter.group_key is _BARRIER:  # one caller's short timeout must not fail the others
            self._timed_out_barrier_index = waiter.index

    def _count_request(self, request: AckRequest, count: int) -> None:
        if request.asks:
            self.is_needed = True
            self._request_count += count
            if request.wants_applied:
                self._applied_request_count += count

    def _invalidate_thresholds(self) -> None:
        self._thresholds.clear()
        self.needs_evaluation = bool(self._waiters)

    def _thresholds_for(self, key: _GroupKey) -> Thresholds:
        thresholds = self._thresholds.get(key)
        if thresholds is None:
            settings = self.settings
            if key.is_exempt:
                # Only the caller's request applies, but the cluster's settings still decide which members
                # count, even if the policy is off. The server validates requests by the same rule.
                requirement = AckRequirement(counts_learners=settings.policy.requirement.counts_learners)
                settings = AckSettings(AckPolicy(requirement))
            thresholds = self._thresholds[key] = compute_thresholds(
                key.request, settings, self.view, self._term, self._own_id, self._applied_index
            )
        return thresholds

    def _evaluate_one(self, waiter: _Waiter) -> None:
        thresholds = self._thresholds_for(waiter.group_key)
        verdict = thresholds.of(waiter.index, waiter.term, is_overdue=waiter.is_overdue)
        if verdict is not None:
            self._complete_all(thresholds, [(waiter, verdict)])

    def _add_deadline(self, overdue_s: float, waiter: _Waiter) -> None:
        # Skip a deadline later than the proposal's own. It is not needed, and could occupy memory for up to a
        # day.
        if overdue_s < waiter.due_s:
            self._deadlines.add((overdue_s, waiter.sequence))

    def _wait(self, waiter: _Waiter) -> None:
        self._add_deadline(waiter.overdue_s(self.settings.policy.wait_timeout_ms), waiter)
        waiter.has_waited = True
        self.counters.tx_waits += 1
        if len(self._waiters) == 1 or self._net_since_s < waiter.begin_s:
            self._net_since_s = waiter.begin_s

    def _complete_all(self, thresholds: Thresholds, ended: Sequence[tuple[_Waiter, Verdict]]) -> None:
        """Complete writes, given in log order. If the first and last have the same ack count, so do those in
        between."""
        first = thresholds.acked(ended[0][0].index)
        last = first if len(ended) == 1 else thresholds.acked(ended[-1][0].index)
        for waiter, verdict in ended:
            acked = first if first == last else thresholds.acked(waiter.index)
            self._complete(waiter, verdict, thresholds, acked)

    def _complete(self, waiter: _Waiter, verdict: Verdict, thresholds: Thresholds, acked: int) -> None:
        self._forget(waiter)
        counters = self.counters
        counters.record_wait(self._clock() - waiter.begin_s)
        if verdict is Verdict.MET:
            counters.yes_tx += 1
        else:
            counters.no_tx += 1
        future = waiter.future
        if verdict in (Verdict.UNMET, Verdict.UNKNOWN):
            counters.policy_failed_tx += 1
            if not future.done():
                future.set_exception(_unmet_error(waiter, verdict, thresholds, acked))
        elif not future.done():
            future.set_result(
                waiter.result
                if waiter.request is None
                else AckedResult(
                    waiter.result,
                    waiter.index,
                    waiter.term,
                    verdict is Verdict.MET,
                    acked,
                    thresholds.full.replicas,
                    thresholds.state,
                )
            )

    def _forget(self, waiter: _Waiter) -> None:
        del self._waiters[waiter.sequence]
        self.count -= 1
        self.bytes -= waiter.size
        self._overdue.pop(waiter.sequence, None)
        group = self._groups[waiter.group_key]
        del group[waiter.sequence]
        if not group:
            del self._groups[waiter.group_key]
        if waiter.request is not None:
            self.request_ended(waiter.request)


def _finished_prefix(thresholds: Thresholds, waiters: Iterable[_Waiter]) -> list[tuple[_Waiter, Verdict]]:
    """Return the finished writes up to the first that must still wait. Later writes started later, and cannot
    have more acknowledgements."""
    ended: list[tuple[_Waiter, Verdict]] = []
    for waiter in waiters:
        verdict = thresholds.of(waiter.index, waiter.term, is_overdue=waiter.is_overdue)
        if verdict is not None:
            ended.append((waiter, verdict))
        else:
            break
    return ended


def _unmet_error(waiter: _Waiter, verdict: Verdict, thresholds: Thresholds, acked: int) -> RaftError:
    return PolicyUnmet(
        waiter.result,
        waiter.index,
        acked=acked,
        needed=thresholds.full.replicas,
        unmet_rules=thresholds.unmet_rules(waiter.index),
        state=thresholds.state,
        is_known=verdict is Verdict.UNMET,
    )
