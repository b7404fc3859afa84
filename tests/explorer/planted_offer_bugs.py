"""Follower commit (ADR 0051) without each of its guards."""

from __future__ import annotations

from dataclasses import replace

from raft.core.follower_commit import FollowerCommit
from raft.core.leader import Leadership
from raft.core.messages import ReadIndex
from raft.core.raft import Raft
from raft.core.reads import ReadRounds
from raft.core.ready import ReadState
from raft.testing.core_bug import CoreBug
from tests.explorer.mutants import mutant


def _offers(**methods):
    return mutant(FollowerCommit, **methods)


def _ignores_own_disk(*, at_leader):
    def durable_part(self, index):
        log = self._core.log
        return min(
            index, log.last_index if (self._core.leadership is not None) == at_leader else log.stable_index
        )

    return _offers(_durable_part=durable_part)


class ReadIgnoresOffer(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, offered_index=0))


class ReadCommitsOffer(Raft):
    def _step_read_reply(self, reply):
        super()._step_read_reply(replace(reply, index=max(reply.index, reply.offered_index)))


class ReadConfirmedAtOffer(Raft):
    """Never asks again, although the next leader's log may end before the offer."""

    def _step_read_reply(self, reply):
        if reply.offered_index and reply.run_id == self.run_id and self._reads.confirm(reply.position):
            self.next_ready.reads.append(ReadState(reply.position, reply.offered_index))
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
    "offers-under-a-policy": _offers(_has_ack_policy=lambda _: False),
    "offers-before-acknowledgement": _offers(
        _has_acknowledged_term=lambda *_: True, _voters_keep_up=lambda *_: True
    ),
    "takes-offer-before-sync": _ignores_own_disk(at_leader=False),
    "takes-offer-of-earlier-term": _offers(_is_offer_current=lambda _: True),
    "takes-offer-while-recovering": _offers(
        _counts_for=lambda self, index: self._core.log.term(index) == self._core.term
    ),
    "takes-offer-for-any-entry": _offers(_counts_for=lambda self, _: not self._core.is_recovering),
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

OFFER_BUGS = {name: CoreBug(name, core) for name, core in _CORES.items()}

OFFERS_WHILE_VOTERS_LAG = CoreBug("offers-while-voters-lag", _offers(_voters_keep_up=lambda *_: True))
"""Slow, but safe. That guard hides most offers before an acknowledgement, so their mutant lacks it too."""
