"""Follower commit (ADR 0051) without each of its guards."""

from dataclasses import replace

from raft.core.follower_commit import FollowerCommit
from raft.core.leader import Leadership
from raft.core.messages import ReadIndex
from raft.core.raft import Raft
from raft.core.reads import ReadRequests, ReadRounds
from raft.core.ready import ReadState
from raft.core.types import LogPosition
from raft.testing.planted_bug import PlantedBug
from tests.explorer.mutants import mutant


def _offers(**methods):
    return mutant(FollowerCommit, **methods)


def _ignores_own_disk(*, at_leader):
    def durable_part(self, index):
        log = self._core.log
        return min(
            index, log.last_index if (self._core.leadership is not None) == at_leader else log.stable_index
        )

    return _offers(_clamp_to_durable=durable_part)


class ReadIgnoresOffer(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, offered_index=0))


class ReadCommitsOffer(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, index=max(reply.index, reply.offered_index)))


class ReadConfirmedAtOffer(Raft):
    """Never asks again, although the next leader's log may end before the offer."""

    def _step_read_reply(self, reply):
        if reply.offered_index and reply.run_id == self.run_id and self.reads.confirm(reply.position):
            self.next_ready.reads += (ReadState(reply.position, reply.offered_index),)
        super()._step_read_reply(reply)


class OlderMemberAwaitsOffers(Raft):
    def step(self, message):
        super().step(replace(message, awaits_offers=True) if isinstance(message, ReadIndex) else message)


class ChangeWithdrawsOffer(Raft):
    def _reconfigure(self):
        super()._reconfigure()
        if self.leadership is not None:
            self.leadership.offered_index = 0


_CORES = {
    "offers-before-sync": _ignores_own_disk(at_leader=True),
    "offers-without-quorum": _offers(_is_quorum_with=lambda *_: True),
    "offers-among-three-members": _offers(
        _is_quorum_with=lambda _, __, led: len(led.membership.members) <= 3
    ),
    "offers-in-a-change": _offers(_is_reconfiguring=lambda _: False),
    "offers-under-a-policy": _offers(_meets_policy_with=lambda *_: True),
    "offers-before-acknowledgement": _offers(
        _has_acknowledged_term=lambda *_: True, _voters_keep_up=lambda *_: True
    ),
    "takes-offer-before-sync": _ignores_own_disk(at_leader=False),
    "takes-offer-of-earlier-term": _offers(_is_offer_current=lambda _: True),
    "takes-offer-while-recovering": _offers(
        _counts_towards_quorum=lambda self, index: self._core.log.term(index) == self._core.term
    ),
    "takes-offer-for-any-entry": _offers(_counts_towards_quorum=lambda self, _: not self._core.is_recovering),
    "round-ignores-offer": mutant(Leadership, read_index=property(lambda self: self._log.commit_index)),
    "round-ends-before-commit": mutant(
        ReadRounds, finish=lambda self, membership, _: ReadRounds.finish(self, membership, 1 << 62)
    ),
    "read-ignores-offer": ReadIgnoresOffer,
    "read-commits-offer": ReadCommitsOffer,
    "read-confirmed-at-offer": ReadConfirmedAtOffer,
    "older-member-awaits-offers": OlderMemberAwaitsOffers,
    "change-withdraws-offer": ChangeWithdrawsOffer,
}

OFFER_BUGS = {name: PlantedBug(name, core) for name, core in _CORES.items()}


class HoldsAnswerOfEarlierRun(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, run_id=self.run_id) if reply.offered_index else reply)


class NewLeaderReleasesReads(Raft):
    def _become(self, role, **options):
        self.next_ready.reads += self.reads.release(self.log.last_index)
        super()._become(role, **options)


class SyncReleasesReads(Raft):
    def append_done(self, done):
        super().append_done(done)
        self.next_ready.reads += self.reads.release(self.log.stable_index)


class HoldsReadForOwnLog(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, offered_index=min(reply.offered_index, self.log.last_index)))


def _holding(arguments):
    """Return a core that holds reads by `arguments(reads, position, index)`."""
    return mutant(ReadRequests, hold=lambda self, *given: ReadRequests.hold(self, *arguments(self, *given)))


def _release_all(self, commit_index):
    return ReadRequests.release(self, max(self.held) if min(self.held) <= commit_index else 0)


def _drop_later_reads(self, commit_index):
    if released := ReadRequests.release(self, commit_index):
        self.held.clear()
    return released


def _withdrawn_by(method):
    def withdraw(self, *arguments):
        if (result := getattr(Leadership, method)(self, *arguments)) is not False:
            self.offered_index = 0
        return result

    return mutant(Leadership, **{method: withdraw})


def _keep_oldest_offer(self, leadership):
    oldest = leadership.offered_index
    FollowerCommit.send_offers(self, leadership)
    if oldest > self._core.commit_index:
        leadership.offered_index = oldest


def _stay_quiet(self, leadership):
    first = self.last_offer
    FollowerCommit.send_offers(self, leadership)
    if first.term == leadership.term:
        self.last_offer = first


def _receiving(index):
    """Return a core that takes an offer for one of `index(follower_commit, offer)`."""

    def handle_offer(self, offer):
        self._received = LogPosition(offer.term, index(self, offer))
        self._commit()

    return _offers(handle_offer=handle_offer)


_WITH_OPEN_OFFERS = {
    "holds-answer-of-earlier-run": HoldsAnswerOfEarlierRun,
    "new-leader-releases-reads": NewLeaderReleasesReads,
    "sync-releases-reads": SyncReleasesReads,
    "holds-read-for-own-log": HoldsReadForOwnLog,
    "read-joins-oldest-offer": _holding(lambda reads, position, index: (position, min([index, *reads.held]))),
    "holds-unanswered-reads": _holding(lambda reads, _, index: (reads.issued, index)),
    "first-commit-releases-all-reads": mutant(ReadRequests, release=_release_all),
    "first-commit-drops-later-reads": mutant(ReadRequests, release=_drop_later_reads),
    "commit-withdraws-offers": _withdrawn_by("commit"),
    "heartbeat-withdraws-offers": _withdrawn_by("send_heartbeats"),
    "disconnect-withdraws-offers": _withdrawn_by("unreachable"),
    "reads-await-oldest-offer": _offers(send_offers=_keep_oldest_offer),
    "later-offers-stay-quiet": _offers(send_offers=_stay_quiet),
    "offer-covers-whole-log": _receiving(lambda self, offer: max(offer.index, self._core.last_index)),
    "offer-renews-earlier-term": _receiving(lambda self, offer: max(offer.index, self._received.index)),
    "late-offer-replaces-newer": _receiving(lambda _, offer: offer.index),
}

OPEN_OFFER_BUGS = {name: PlantedBug(name, core) for name, core in _WITH_OPEN_OFFERS.items()}
"""These show only if more happens while an offer is open. No model was made for them."""

OFFERS_WHILE_VOTERS_LAG = PlantedBug("offers-while-voters-lag", _offers(_voters_keep_up=lambda *_: True))
"""Slow, but safe. That guard hides most offers before an acknowledgement, so their mutant lacks it too."""
