"""The planted bugs of the runtime, by the names that `--runtime --plant` takes."""

from __future__ import annotations

from dataclasses import dataclass

from raft.runtime.node import Node
from raft.testing.core_bug import Conditions, one_line
from raft.testing.faults.profile import grows_from_one
from raft.testing.runtime import planted_bugs as runtime


@dataclass(frozen=True, slots=True)
class RuntimeBug:
    """A bug in the runtime, of which one part is replaced. The fields are those of CoreBug."""

    name: str
    node_class: type[Node]
    direct: frozenset[str] = frozenset()
    traps: tuple[int, ...] = ()
    conditions: Conditions | None = None

    @property
    def about(self) -> str:
        return one_line(self.node_class)


RUNTIME_BUGS = {
    bug.name: bug
    for bug in (
        RuntimeBug(
            "replies-before-write",
            runtime.RepliesBeforeWrite,
            direct=frozenset({"acknowledged_entries_are_durable", "vote_is_durable"}),
            traps=(14,),
        ),
        RuntimeBug(
            "repeats-what-was-skipped",
            runtime.RepeatsWhatWasSkipped,
            traps=(46,),
            conditions=runtime.many_are_skipped,
        ),
        RuntimeBug("repeats-the-unanswered", runtime.RepeatsTheUnanswered, traps=(46,)),
        RuntimeBug(
            "sheds-what-is-in-flight",
            runtime.ShedsWhatIsInFlight,
            traps=(46,),
            conditions=runtime.links_are_overloaded,
        ),
        RuntimeBug("reads-before-applied", runtime.ReadsBeforeApplied, traps=(36,)),
        RuntimeBug(
            "compacts-what-is-applied",
            runtime.CompactsWhatIsApplied,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(18,),
        ),
        RuntimeBug(
            "mark-before-state",
            runtime.MarkBeforeState,
            direct=frozenset({"dropped_is_flushed"}),
            traps=(19,),
        ),
        RuntimeBug("writes-the-last-of-many", runtime.WritesTheLastOfMany, traps=(14,)),
        RuntimeBug(
            "leads-with-a-hung-disk", runtime.LeadsWithHungDisk, traps=(31,), conditions=runtime.a_disk_hangs
        ),
        RuntimeBug(
            "believes-its-disk",
            runtime.BelievesItsDisk,
            direct=frozenset({"recovering_grants_nothing"}),
            conditions=runtime.disks_are_old,
        ),
        RuntimeBug(
            "founds-by-majority",
            runtime.FoundsByMajority,
            direct=frozenset({"one_vote_a_term"}),
            conditions=runtime.disks_are_emptied_early,
        ),
        RuntimeBug("founds-anew", runtime.FoundsAnew, conditions=grows_from_one),
        RuntimeBug("takes-any-history", runtime.TakesAnyHistory, conditions=runtime.short_logs_grow_from_one),
        RuntimeBug(
            "lifted-by-what-is-appended",
            runtime.LiftedByWhatIsAppended,
            conditions=runtime.policies_are_missed,
        ),
        RuntimeBug(
            "policy-for-those-who-ask", runtime.PolicyForThoseWhoAsk, conditions=runtime.policies_are_missed
        ),
        RuntimeBug("degrades-alone", runtime.DegradesAlone, conditions=runtime.policies_are_missed),
    )
}
