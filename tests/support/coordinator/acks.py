"""Results of the ack barrier, for `World.ack`."""

from coordinator.acks import Ack, Verdict

MET = Ack(Verdict.MET, 2, 2)
DEGRADED = Ack(Verdict.DEGRADED, 1, 2, "degraded", "only a majority is required")
UNMET = Ack(Verdict.UNMET, 1, 2, "sync", "acked 1 of 2")
UNMET_BEFORE_APPLY = UNMET._replace(state="degraded", is_before_apply=True)
UNKNOWN = Ack(Verdict.UNKNOWN, 0, 2, "sync", "the leader changed")
