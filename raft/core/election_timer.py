"""The election timer: how long a member waits for a leader before it starts an election.

    reset           a leader is heard, or a vote is granted: wait a new election timeout (paper 5.2)
    suspect_leader  the leader's port refuses connections: campaign at the next tick, and then every few ticks
    postpone        a pre-vote is granted: do not campaign for half an election timeout (rivals.py)

A refused connection does not prove that the leader has failed: a middlebox may refuse on its behalf. So the
only consequence is that this member campaigns earlier. It starts with a pre-vote, which the members that
still hear the leader reject. The leader's next message ends the suspicion, and so does a vote for another
candidate: otherwise the member would run against the candidate that it has just voted for. A suspicion lasts
an election timeout at most, and no longer than a heartbeat interval if the leader is alive.

Terms and votes work as in any election, so safety does not depend on this. A suspicion does not survive a
restart.
"""

from random import Random

from raft.core.config import Config
from raft.core.ready import Role


class ElectionTimer:
    """A randomized election timeout, counted in ticks."""

    __slots__ = (
        "_config",
        "_deadline_ticks",
        "_postponed_ticks",
        "_random",
        "_suspicion_left_ticks",
        "elapsed_ticks",
        "yields",
    )

    def __init__(self, config: Config, random: Random) -> None:
        self._config = config
        self._random = random
        self.elapsed_ticks = 0
        """Ticks since the last `restart` or `reset`. A leader zeroes it at each quorum check."""
        self._suspicion_left_ticks = 0
        """The remaining ticks for which this member suspects its leader; 0 if it does not."""
        self._postponed_ticks: int | None = None
        """The remaining postponement; None if there was none since the last election or leader."""
        self.yields = False
        """Whether to let the other members campaign first."""
        self._randomize_timeout()

    @property
    def suspects_leader(self) -> bool:
        return self._suspicion_left_ticks > 0

    @property
    def has_expired(self) -> bool:
        timeout = self._config.election_timeout_ticks
        later_ticks = (timeout // 2 if self.suspects_leader else timeout) if self.yields else 0
        return self.elapsed_ticks >= self._deadline_ticks + later_ticks and not self._postponed_ticks

    def tick(self) -> None:
        self.elapsed_ticks += 1
        self._suspicion_left_ticks = max(0, self._suspicion_left_ticks - 1)
        if self._postponed_ticks:
            self._postponed_ticks -= 1

    def restart(self, role: Role) -> None:
        """Restart the timer on entering `role`."""
        self.elapsed_ticks = 0
        if role is Role.CANDIDATE:
            self._postponed_ticks = None
        if role is Role.LEADER:
            self._suspicion_left_ticks = 0
        # Votes wait for possibly slow disks, and a candidate that retries too early wastes a term.
        if self._suspicion_left_ticks and role is not Role.CANDIDATE:
            self._randomize_short_timeout()
        else:
            self._randomize_timeout()

    def reset(self) -> None:
        """Wait a whole election timeout from now on, because a member leads or is about to."""
        self._postponed_ticks = None
        self.elapsed_ticks = 0
        if self._suspicion_left_ticks:
            self._suspicion_left_ticks = 0
            self._randomize_timeout()

    def suspect_leader(self) -> None:
        """Campaign soon, and repeatedly: a voter may refuse because it has not noticed the failure yet, or
        has a longer log."""
        self.elapsed_ticks = 0
        self._suspicion_left_ticks = self._config.election_timeout_ticks
        self._deadline_ticks = 1

    def postpone(self) -> bool:
        """Suspend expiry for half an election timeout from the first call. Return whether still suspended.

        Later calls do not extend it, or members that cannot win could starve the only one that can.
        """
        if self._postponed_ticks is None:
            self._postponed_ticks = self._config.election_timeout_ticks // 2
        return self._postponed_ticks > 0

    def vote_refused(self) -> None:
        """Campaign again soon after a split vote, if this member suspects the former leader."""
        if self._suspicion_left_ticks:
            self.elapsed_ticks = 0
            self._randomize_short_timeout()

    def _randomize_timeout(self) -> None:
        timeout = self._config.election_timeout_ticks
        self._deadline_ticks = self._random.randrange(timeout, 2 * timeout)

    def _randomize_short_timeout(self) -> None:
        """Pick a random timeout of a few ticks, so that colliding candidates retry at different times."""
        self._deadline_ticks = self._random.randrange(1, 1 + self._config.suspicion_ticks_max)
