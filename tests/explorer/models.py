"""The models: small clusters with bounds, for each place where the core departs from the paper.

The number of states grows exponentially with the budgets. So there are many small models, and each starts
from a scripted prefix that leads close to the difficult part.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from raft.core.types import NodeId
from tests.explorer.member import Setup


@dataclass(frozen=True, kw_only=True)
class Model(Setup):
    name: str
    about: str
    prefix: Sequence[str] = ("1 campaign",)
    """Events before the search (member.py). All their messages arrive, unless the line ends with
    "without 2,3" or "delayed for 4"."""
    budgets: Mapping[str, int]
    """How often events may happen, in any order. "1 write | 2,3 campaign" are three events that share one
    budget. Heartbeats, with the retransmissions that they cause, and syncs have no limit."""
    cuts: Sequence[tuple[NodeId, NodeId]] = ()
    """(sender, receiver) of links that lose everything after the prefix."""
    delays: int = 0
    """How many messages may be delayed or duplicated (states.py)."""
    delayable: Sequence[str] = ()
    """The names of their types; any type if this is empty."""
    finds: Sequence[str]
    """Planted bugs that this model must find."""

    def may_delay(self, message: object) -> bool:
        return not self.delayable or type(message).__name__ in self.delayable

    def describe(self) -> str:
        groups = {
            "voters": self.voters,
            "learners": self.learners,
            "spares": self.spares,
            "older": self.older,
            "without offers": self.without_offers,
        }
        rows = {
            "members": "; ".join(f"{name} {list(ids)}" for name, ids in groups.items() if ids),
            "pre-vote": "on" if self.pre_vote else "",
            "defers": "on" if self.defers else "",
            "forwards": "on" if self.forwards else "",
            "offers": "on" if self.offers else "",
            "policy": f"{self.policy}, in the zones {list(self.zones)}" if self.policy else "",
            "prefix": "; ".join(self.prefix),
            "events": "; ".join(f"{count} x ({events})" for events, count in self.budgets.items()),
            "delays": f"{self.delays} x ({' | '.join(self.delayable) or 'any message'})"
            if self.delays
            else "",
            "cuts": ", ".join(f"{sender}->{to}" for sender, to in self.cuts),
            "finds": ", ".join(self.finds),
        }
        lines = [f"  {label:9} {text}" for label, text in rows.items() if text]
        return "\n".join([f"{self.name}: {self.about}", *lines])


_with_offers = partial(Model, offers=True, forwards=True)
_OFFERING = ("1 campaign", "1 heartbeat 2", "1 heartbeat 3")
"""From the replies, the leader learns that both take offers."""

_MODELS = (
    # The paper's protocol, with asynchronous writes
    Model(
        name="elections",
        about="two candidates, and a voter that restarts",
        prefix=(),
        budgets={"1 campaign": 1, "2 campaign": 1, "3 restart": 1},
        delays=1,
        delayable=["RequestVote"],
        finds=["vote-not-durable"],
    ),
    Model(
        name="figure-8",
        about="leaders of three terms overwrite each other's entries",
        budgets={"1 write": 1, "2 campaign": 1, "1 campaign": 1},
        finds=["commit-old-term-by-count"],
    ),
    Model(
        name="slow-disks",
        about="members send while they write, and crash before the sync",
        prefix=("1 campaign", "1 slow-disk", "2 slow-disk"),
        budgets={"1 write": 1, "3 campaign": 1, "1,2 restart": 1},
        finds=["reply-before-sync"],
    ),
    Model(
        name="slow-candidate",
        about="a candidate crashes before its log and its vote are durable, and campaigns in that term again",
        prefix=("1 campaign", "2 slow-disk", "1 write"),
        budgets={"2 campaign": 2, "2 restart": 1},
        cuts=[(1, 2), (2, 1)],
        delays=1,
        delayable=["RequestVoteReply"],
        finds=["vote-request-before-sync"],
    ),
    Model(
        name="forwarded-proposals",
        about="a follower forwards a write, which is duplicated, or meets a transfer or another leader",
        forwards=True,
        budgets={"3 write": 1, "1 transfer 2 | 2 campaign": 1},
        delays=1,
        delayable=["Propose"],
        finds=["appends-every-copy"],
    ),
    # Recovery
    Model(
        name="lost-tail",
        about="a member loses an entry that only a bare majority had",
        prefix=("1 campaign", "1 write without 2"),
        budgets={"2 campaign": 1, "1,3 lose 1": 1},
        finds=["votes-while-recovering", "recovers-by-any-commit"],
    ),
    Model(
        name="repeated-loss",
        about="a member loses data again, and a goal from before that arrives late",
        prefix=("1 campaign", "3 lose 1", "1 heartbeat 3 without 2"),
        budgets={"1 write": 1, "3 lose 1": 1},
        delays=1,
        delayable=["RecoveryGoal"],
        finds=["takes-goal-of-earlier-run"],
    ),
    Model(
        name="late-acknowledgement",
        about="an acknowledgement arrives after its entry was lost",
        budgets={"1 write": 1, "3 lose 1": 1},
        delays=1,
        delayable=["AppendEntriesReply"],
        finds=["recovers-by-any-commit"],
    ),
    Model(
        name="forgotten-term",
        about="a rolled-back member meets a deposed leader",
        prefix=("1 campaign", "3 copy-disk"),
        budgets={"2 campaign": 1, "2 write": 1, "3 roll-back": 1},
        finds=["keeps-deposed-goal"],
    ),
    Model(
        name="forgotten-vote",
        about="a rolled-back member recovers while an election in which it has voted is still open",
        voters=(1, 2, 3, 4, 5),
        prefix=("1 campaign", "3 copy-disk", "2 campaign without 1,5 delayed for 4", "3 roll-back"),
        budgets={},
        cuts=[(2, 1), (2, 3), (2, 5)],
        finds=["uncommitted-goal"],
    ),
    Model(
        name="second-vote",
        about="a rolled-back member recovers, and votes again in a term that it has forgotten",
        voters=(1, 2, 3, 4, 5),
        prefix=(
            *("1 campaign", "3 copy-disk", "2 campaign without 1,5 delayed for 4", "3 roll-back"),
            "1 heartbeat 3 without 2,4",
        ),
        budgets={"5 campaign": 1},
        cuts=[(2, 1), (2, 3), (2, 5), (1, 2), (5, 2), (5, 4)],
        finds=["uncommitted-goal"],
    ),
    Model(
        name="two-losses",
        about="two members lose a committed entry, and the second needs the first to commit its goal",
        voters=(1, 2, 3, 4, 5),
        prefix=(
            *("1 campaign", "1 write without 4,5", "2 lose 1", "3 lose 1"),
            *("1 heartbeat 4", "1 heartbeat 5", "1 heartbeat 2 without 3"),
        ),
        budgets={},
        cuts=[(1, 5)],
        finds=["counts-the-recovering"],
    ),
    Model(
        name="recovery-by-snapshot",
        about="a rolled-back member needs a snapshot, and meets a deposed leader",
        prefix=("1 campaign", "3 copy-disk", "2 campaign without 1", "2 write without 1", "3 roll-back"),
        budgets={"2 compact": 1},
        delays=1,
        delayable=["Snapshot"],
        finds=["keeps-deposed-goal"],
    ),
    # Membership changes
    Model(
        name="remove-leader",
        about="a leader removes itself, while another member campaigns",
        budgets={"1 remove 1": 1, "1 write": 1, "2,3 campaign": 1},
        finds=["removed-leader-counts-itself"],
    ),
    Model(
        name="competing-changes",
        about="two leaders each remove a voter",
        voters=(1, 2, 3, 4),
        prefix=("1 campaign", "1 remove 4 without 2,3,4"),
        budgets={"2 campaign": 1, "2 remove 1": 1},
        finds=["changes-one-server-at-once"],
    ),
    Model(
        name="promote-learner",
        about="a learner is promoted while the leader changes",
        learners=(4,),
        budgets={"1 add 4 | 1 write": 1, "2 campaign": 1},
        cuts=[(2, 1)],
        finds=["counts-learners"],
    ),
    Model(
        name="forgotten-configuration",
        about="a member is rolled back to before a voter was replaced, and meets that voter as a leader",
        spares=(4,),
        prefix=("1 campaign", "3 copy-disk", "2 campaign without 1"),
        budgets={"2 replace 1 4": 1, "3 roll-back": 1},
        cuts=[(2, 1)],
        finds=["keeps-deposed-goal"],
    ),
    Model(
        name="change-and-loss",
        about="a member loses its last entry at any point of a change",
        budgets={"1 remove 2 | 1 remove 3": 1, "3 lose 1": 1},
        finds=["recovers-by-any-commit"],
    ),
    # Snapshots
    Model(
        name="snapshots",
        about="a snapshot meets a conflicting log, or arrives late",
        prefix=("1 campaign", "1 write without 2,3", "2 campaign without 1", "2 compact"),
        budgets={"2 write": 1, "3 campaign": 1},
        delays=1,
        delayable=["Snapshot"],
        finds=["older-snapshot-rolls-back"],
    ),
    # Reads
    Model(
        name="reads",
        about="any member reads while the leader changes, and so does the first leader",
        budgets={"1 write": 1, "2 campaign": 1, "1,2,3 read": 1, "1 read": 1},
        finds=["stale-read", "reads-before-own-commit", "read-joins-running-round"],
    ),
    Model(
        name="late-reads",
        about="a deposed leader gets an old message",
        budgets={"2 campaign": 1, "1,3 read": 1},
        delays=1,
        finds=["reads-by-old-replies"],
    ),
    Model(
        name="deferred-messages",
        about="a leader defers a commit index and part of a round, and is deposed",
        defers=True,
        prefix=("1 campaign", "1 read without 2"),
        budgets={"1 write": 1, "2 campaign": 1, "1,3 read": 1},
        cuts=[(2, 1)],
        finds=["stale-read"],
    ),
    Model(
        name="reads-and-restart",
        about="a follower reads before and after a restart",
        prefix=("1 campaign", "3 read delayed for 1"),
        budgets={"1 write": 1, "3 read": 1, "3 restart": 1},
        delays=1,
        delayable=["ReadIndexReply"],
        finds=["takes-read-of-earlier-run"],
    ),
    Model(
        name="reads-at-other-members",
        about="a learner, or a member that confirms no leader, reads while the leader changes",
        learners=(4,),
        older=(3,),
        budgets={"2 campaign": 1, "3,4 read": 1},
        finds=["any-member-confirms"],
    ),
    Model(
        name="reads-in-a-change",
        about="a new voter reads in a joint configuration, while the old voters elect another leader",
        spares=(4,),
        prefix=("1 campaign", "1 replace 3 4 without 2,3"),
        budgets={"2 campaign": 1, "4 read": 1},
        cuts=[(2, 1)],
        finds=["new-voters-confirm"],
    ),
    Model(
        name="reads-in-recovery",
        about="a rolled-back member and a deposed leader read",
        prefix=("1 campaign", "3 copy-disk", "2 campaign without 1", "3 roll-back"),
        budgets={"1,3 read": 1},
        finds=["recovering-member-confirms"],
    ),
    # Follower commit
    _with_offers(
        name="offers-and-slow-disks",
        about="a leader and a follower sync forwarded writes in any order, and crash",
        prefix=(*_OFFERING, "1 slow-disk", "2 slow-disk", "2 write without 3", "2 write without 3"),
        budgets={"1,2 restart | 3 campaign": 1},
        cuts=[(1, 3)],
        finds=["offers-before-sync", "takes-offer-before-sync"],
    ),
    _with_offers(
        name="offers-and-elections",
        about="an offer arrives without its entry, and the next leader puts another one there",
        prefix=(*_OFFERING, "3 slow-disk", "2 write without 3 delayed for 2"),
        budgets={"3 campaign": 1},
        cuts=[(1, 3), (3, 1)],
        finds=["takes-offer-of-earlier-term"],
    ),
    _with_offers(
        name="offers-and-losses",
        about="the leader or the follower loses an entry while its offer is on the way",
        prefix=(*_OFFERING, "2 write without 3 delayed for 2"),
        budgets={"1,2 lose 1": 1, "3 campaign": 1},
        cuts=[(1, 3)],
        finds=["votes-while-recovering"],
    ),
    _with_offers(
        name="offers-in-recovery",
        about="a rolled-back member gets a deposed leader's offer",
        prefix=(
            *(*_OFFERING, "2 copy-disk", "2 write without 3 delayed for 2"),
            *("3 campaign without 1", "2 roll-back"),
        ),
        budgets={},
        finds=["takes-offer-while-recovering"],
    ),
    _with_offers(
        name="offers-after-a-rollback",
        about="a member gets an offer, and does not know yet that its disk has a replaced entry again",
        prefix=(
            *("2 campaign", "2 write without 1,3", "2 copy-disk", "1 campaign", "1 heartbeat 2"),
            *("2 write without 3 delayed for 2", "2 roll-back", "2 overlook-loss"),
        ),
        budgets={},
        cuts=[(1, 2)],
        finds=["takes-offer-for-any-entry"],
    ),
    _with_offers(
        name="offers-and-learners",
        about="a learner of two voters writes and reads",
        voters=(1, 2),
        learners=(3,),
        prefix=_OFFERING,
        budgets={"2,3 write": 1, "3 read": 1},
        finds=["offers-without-quorum", "offers-among-three-members", "round-ends-before-commit"],
    ),
    _with_offers(
        name="offers-in-a-change",
        about="a follower writes while a voter is removed",
        prefix=(*_OFFERING, "1 remove 3 without 3 delayed for 2"),
        budgets={"2 write": 1},
        cuts=[(1, 3)],
        finds=["offers-in-a-change"],
    ),
    _with_offers(
        name="offers-and-ack-policy",
        about="a follower writes while a policy holds commits back",
        prefix=(*_OFFERING, "1 require-acks 2"),
        budgets={"2 write": 1},
        finds=["offers-under-a-policy"],
    ),
    _with_offers(
        name="offers-and-zones",
        about="a follower writes under zone:2, while the leader's disk is slow",
        zones=(0, 1, 0),
        policy=1,
        prefix=(*_OFFERING, "1 slow-disk"),
        budgets={"2 write": 1},
        finds=["commit-proves-leaders-copy", "offer-proves-all-copies"],
    ),
    _with_offers(
        name="offers-and-reads",
        about="members read while an offer is open, and the leader changes",
        prefix=(*_OFFERING, "2 write without 3 delayed for 2"),
        budgets={"1,3 read": 1, "3 campaign": 1},
        cuts=[(2, 1)],
        finds=["round-ignores-offer", "read-ignores-offer", "read-commits-offer", "read-confirmed-at-offer"],
    ),
    _with_offers(
        name="offers-and-held-reads",
        about="a follower holds reads for two offers, and the other one commits first",
        prefix=(*_OFFERING, "2 slow-disk", "3 slow-disk", "2 write", "2 read", "2 write"),
        budgets={"2 read": 1},
        cuts=[(3, 1)],
        finds=["first-commit-releases-all-reads", "read-joins-oldest-offer"],
    ),
    _with_offers(
        name="offers-and-older-members",
        about="a member without follower commit reads while an offer is open, and a change begins",
        without_offers=(3,),
        prefix=(*_OFFERING, "2 write without 3 delayed for 2"),
        budgets={"3 read": 1, "1 remove 2": 1},
        cuts=[(2, 1)],
        finds=["older-member-awaits-offers", "change-withdraws-offer"],
    ),
    # Leadership transfer and fast failover
    Model(
        name="transfer",
        about="a leadership transfer times out, and takes effect later",
        pre_vote=True,
        budgets={"1 transfer 2": 1, "1 timeout": 1, "1 write": 1},
        delays=1,
        delayable=["TimeoutNow"],
        finds=["trusts-transfer-target"],
    ),
    Model(
        name="transfer-and-loss",
        about="the target of a leadership transfer loses data before it is told to campaign",
        prefix=("1 campaign", "1 write without 3"),
        budgets={"1 transfer 2": 1, "2 lose 1": 1},
        delays=1,
        delayable=["TimeoutNow"],
        finds=["takes-over-while-recovering"],
    ),
    Model(
        name="fast-failover",
        about="followers suspect a leader that is alive, and that goes on serving",
        pre_vote=True,
        budgets={"2,3 suspect": 2, "2,3 campaign": 1, "1 write": 1, "1 read": 1},
        finds=["suspicion-skips-log-check", "stale-read"],
    ),
    # Ack policies
    Model(
        name="ack-policy",
        about="a policy holds a commit back, and degrades, while the leader changes",
        prefix=("1 campaign", "1 require-acks 2"),
        budgets={"1 write": 1, "1 timeout": 1, "2 campaign": 1},
        finds=["degrades-before-the-commit", "leader-is-its-own-replica"],
    ),
    Model(
        name="ack-policy-and-loss",
        about="a member that a policy waits for loses data",
        prefix=("1 campaign", "1 require-acks 2"),
        budgets={"1 write": 1, "3 lose 1": 1, "1 read": 1},
        finds=["policy-counts-the-recovering"],
    ),
)

MODELS = {model.name: model for model in _MODELS}
