"""Bugs by which a member may say "met" of a write that has too few copies."""

from dataclasses import replace

from raft.core.acks.tracker import AckTracker
from raft.core.messages import Acks
from raft.core.types import NO_NODE
from raft.semisync.waits import AckWaits
from raft.testing.planted_bug import PlantedBug


def _assuming(copies):
    """Return a tracker that, as a follower, also counts on `copies(core)`."""

    class Assumes(AckTracker):
        def _implied_progress(self):
            return super()._implied_progress() | copies(self._core)

    return Assumes


def _reporting(**fields):
    """Return a tracker whose reports compute these fields from the core and a member's progress."""

    class Misreports(AckTracker):
        def on_ready(self, ready):
            view = super().on_ready(ready)
            ready.messages[:] = [
                replace(one, members=tuple(map(self._wrong, one.members))) if type(one) is Acks else one
                for one in ready.messages
            ]
            return view

        def _wrong(self, acks):
            progress = self._core.leadership.progress[acks.node_id]
            return acks._replace(**{name: of(self._core, progress) for name, of in fields.items()})

    return Misreports


def _viewing(change):
    """Return a tracker that judges writes by `change(core, view)`."""

    class Misjudges(AckTracker):
        known = property(lambda self: change(self._core, AckTracker.known.fget(self)))

    return Misjudges


class TakesReportOfEarlierTerm(AckTracker):
    def on_message(self, message):
        if isinstance(message, Acks) and self._core.leader not in (NO_NODE, message.to):
            message = replace(message, term=self._core.term, sender=self._core.leader)
        super().on_message(message)


class KeepsLabelsWithoutLeader(AckTracker):
    """Judges by outdated labels while it knows no leader."""

    class _Waits(AckWaits):
        def progress_reported(self, view):
            if view.leader != NO_NODE:
                super().progress_reported(view)

    planted_waits = _Waits


class IgnoresRequests(AckTracker):
    class _Waits(AckWaits):
        def _thresholds_for(self, kind):
            return super()._thresholds_for(kind._replace(request=None) if self.is_on else kind)

    planted_waits = _Waits


def _offered(core):
    return min(core.commit_index, core.follower_commit.received_index)


_TRACKERS = {
    "commit-proves-leaders-copy": _assuming(lambda core: {core.leader: core.commit_index}),
    "commit-proves-own-copy": _assuming(lambda core: {core.node_id: core.commit_index}),
    "offer-proves-own-copy": _assuming(lambda core: {core.node_id: core.follower_commit.received_index}),
    "offer-proves-all-copies": _assuming(lambda core: dict.fromkeys((1, 2, 3), _offered(core))),
    "earlier-offer-proves-copy": _assuming(lambda core: {core.leader: core.follower_commit._received.index}),
    "counts-own-uncommitted-tail": _assuming(lambda core: {core.node_id: core.stable_index}),
    "counts-itself-while-recovering": _assuming(
        lambda core: {core.node_id: min(core.commit_index, core.stable_index)}
    ),
    "reports-what-was-sent": _reporting(persisted_index=lambda _, one: one.next_index - 1),
    "reports-what-was-offered": _reporting(
        persisted_index=lambda core, one: max(one.counted_index, core.leadership.offered_index)
    ),
    "reports-the-recovering": _reporting(persisted_index=lambda _, one: one.match_index),
    "reports-stored-as-applied": _reporting(applied_index=lambda _, one: one.counted_index),
    "judges-by-uncommitted-labels": _viewing(
        lambda core, view: view._replace(membership=core.membership.effective)
    ),
    "judges-by-applied-labels": _viewing(
        lambda core, view: view._replace(membership=core.configurations.at(core.applied_index).membership)
    ),
    "takes-report-of-earlier-term": TakesReportOfEarlierTerm,
    "keeps-labels-without-leader": KeepsLabelsWithoutLeader,
    "ignores-requests-under-a-policy": IgnoresRequests,
}

ACK_BUGS = {name: PlantedBug(name, tracker=tracker) for name, tracker in _TRACKERS.items()}
