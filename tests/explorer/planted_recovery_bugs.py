"""Mistakes at the end of a recovery (raft/core/recovery.py), which the walks must find."""

from raft.core.raw_node import RawNode
from raft.core.recovery import RecoveringPeers, Recovery
from raft.testing.planted_bug import PlantedBug
from tests.explorer.mutants import mutant


def _ends_by(reached):
    def may_end(self):
        log = self._core.log
        return not (self.is_ending or log.is_restoring) and 0 < self._goal_index <= reached(self, log)

    return mutant(Recovery, may_end=may_end)


def _accepts_older_acknowledgements(by):
    def accepts(self, progress, reply):
        self.observe(progress, reply.recovering)
        progress.goal_index -= by
        is_accepted = RecoveringPeers.accepts(self, progress, reply)
        progress.goal_index += by
        return is_accepted

    return mutant(RecoveringPeers, accepts=accepts)


def _observe_the_end(self, progress, run_id):
    if progress.recovering_run and not run_id:
        progress.become_recovered()
    RecoveringPeers.observe(self, progress, run_id)


class RecoversBeforeSync(RawNode):
    def _take_append(self):
        append = super()._take_append()
        if append is not None and append.ends_recovery:
            self._raft.recovery.run = 0
        return append


_CORES = {
    "recovers-by-own-commit": _ends_by(lambda _, log: min(log.commit_index, log.stable_index)),
    "recovers-by-leaders-commit": _ends_by(lambda self, _: self._leader_commit),
    "recovers-by-storing-the-goal": _ends_by(lambda _, log: log.stable_index),
    "counts-after-any-acknowledgement": _accepts_older_acknowledgements(1 << 62),
    "counts-just-before-the-goal": _accepts_older_acknowledgements(1),
    "counts-after-any-reply": mutant(RecoveringPeers, observe=_observe_the_end),
}

RECOVERY_BUGS = {name: PlantedBug(name, core) for name, core in _CORES.items()}
RECOVERY_BUGS["recovers-before-sync"] = PlantedBug("recovers-before-sync", raw_node=RecoversBeforeSync)
