"""What a member that lost durable data may promise, and when it has everything back.

    normal --the log's end is found lost--> recovering --goal reached--> ending --durable--> normal
      '--another member knows that this one had more (set_back)--^

While recovering, a member takes entries and snapshots as usual, and promises nothing: it grants no vote and
no pre-vote, does not campaign, and its acknowledgements count for no commit, no read and no check-quorum. It
stays a voter, so the others need a majority without it. Term and vote are not lost (the high-water mark is
exact for those), so it cannot vote twice. (A member that was set back may have forgotten its vote: see
`Raft._take_append`.)

The danger is this scenario. X acknowledged entries 91 to 100 to leader L of this very term, lost them, and
says nothing. L commits 100 by X's word and dies. Z, which has 80, is elected by X: what was acknowledged to a
client is gone. An entry of the leader's own term that is committed and durable at X is no proof of recovery
either, since 90 may be one. So the leader has to take part:

* Every answer of X carries the id of its run. At the first one the leader forgets what X had, and sets a
  goal, the index after the end of its log: no entry that X acknowledged, to this leader or to an earlier one,
  and that can still be committed, stands there or later. The leader fills it with an empty entry of its term,
  since there may be no other for days.
* It sends X the goal in a RecoveryGoal, again at each answer to a heartbeat. With the run id, X does not take
  a goal that an earlier run was given for its own.
* X has recovered when everything through the goal is committed and durable here. It then has all that it ever
  acknowledged and that was committed, or may be: in leaders' logs that is before the goal (Leader
  Completeness; no leader was elected by X meanwhile). First it notes durably that it has recovered, then it
  answers without the run id.
* The leader counts X again when such an answer acknowledges the goal. A late one from before the loss cannot.

A leader that is elected later begins from nothing, and sets a goal of its own. X may have recovered by the
former leader's: then it votes, and goes on telling this leader its run id until it has reached its goal too.
A single voter must not be started at all: nobody could give it what it lost (ADR 0014).

Source: the fault model of Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage" (FAST
2018).
"""

from __future__ import annotations

from raft.core.log import RaftLog
from raft.core.messages import RecoveryGoal
from raft.core.types import LogIndex, Term

_RUN_MAX = (1 << 64) - 1


class Recovery:
    """The part of the member that lost data. The leader's part is in leader.py."""

    __slots__ = ("_goal_index", "_last_run", "_owed", "is_ending", "run")

    def __init__(self, run: int) -> None:
        self.run = run
        """Under which run id this member is recovering; 0 if it is not."""
        self._last_run = 0
        """Under which run id it was set back last."""
        self._goal_index: LogIndex = 0
        """Once everything up to here is committed and durable, it has recovered."""
        self._owed: RecoveryGoal | None = None
        """The goal of a leader that has heard of the loss, and not yet of its end."""
        self.is_ending = False
        """The log writer was asked to note that it has recovered."""

    def begin(self, run_id: int) -> None:
        """It was set back, in the run `run_id` of its process."""
        # A new id: a leader that has seen this member recover takes the old one for a late message.
        self.run = self._last_run = max(self._last_run, run_id) % _RUN_MAX + 1
        self._goal_index = 0
        self._owed = None
        self.is_ending = False

    def take_goal(self, goal: RecoveryGoal) -> None:
        """The leader has set a goal for the run that `goal` names."""
        if goal.run_id == self.run:
            self._goal_index = goal.index
        elif not self.run:
            # An earlier leader set the goal by which this member recovered, or that run is over. Until it has
            # reached this leader's goal, its answers cannot be told from those before the loss unless it goes
            # on telling its run id: the leader would count none, fill its window, and send no more.
            self._owed = goal

    def answering_run(self, term: Term, stable_index: LogIndex) -> int:
        """Return the run id for acknowledgements, by which the leader of `term` knows them to be recent."""
        owed = self._owed
        if owed is not None and owed.term == term and stable_index < owed.index:
            return owed.run_id
        return self.run

    def may_end(self, log: RaftLog) -> bool:
        """Whether everything is back, and the log writer was not yet asked to note it."""
        return (
            self._goal_index > 0
            and not self.is_ending
            and not log.is_restoring
            and self._goal_index <= min(log.commit_index, log.stable_index)
        )

    def end(self) -> None:
        """It is durable that this member has recovered."""
        self.run = self._goal_index = 0
