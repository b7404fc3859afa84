"""One core with a driver for tests: each step of the loop in `ready.py` is a separate call.

The disk is a list that can lose what was not synced. Nothing happens by itself, so a test can put a crash, a
message or a second Ready between any two steps.
"""

import random
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from raft.core import membership_codec
from raft.core.acks.policy import AckView
from raft.core.config import Config
from raft.core.errors import Compacted, Unavailable
from raft.core.messages import Message
from raft.core.ready import (
    ChangeAnswer,
    DroppedProposal,
    ReadState,
    Ready,
    Report,
    Role,
    StorageAppend,
    Timer,
)
from raft.core.types import (
    Entry,
    EntryKind,
    HardState,
    LogIndex,
    Membership,
    NodeId,
    SnapshotMeta,
    Term,
    entry_bytes,
)
from raft.testing.planted_bug import NO_BUG, PlantedBug

ELECTION_TICKS = 10

decode_membership = lru_cache(maxsize=1000)(membership_codec.decode_membership)
"""Random runs decode the same few configurations again and again."""


class MemoryLog:
    """A StoredLog over a list. It contains what is durable and published."""

    def __init__(
        self,
        entries: Iterable[Entry] = (),
        *,
        before: tuple[LogIndex, Term] = (0, 0),
        membership: Membership | None = None,
    ) -> None:
        """`membership`: the configuration at `before`, if the log knows it."""
        self.before_index, self.before_term = before
        self.list = list(entries)
        self.membership = membership

    def memberships(self) -> Sequence[tuple[LogIndex, Membership]]:
        found = [
            (entry.index, decode_membership(entry.data))
            for entry in self.list
            if entry.kind == EntryKind.MEMBERSHIP
        ]
        return found if self.membership is None else [(self.before_index, self.membership), *found]

    @property
    def first_index(self) -> LogIndex:
        return self.before_index + 1

    @property
    def last_index(self) -> LogIndex:
        return self.before_index + len(self.list)

    def term(self, index: LogIndex) -> Term:
        if index == self.before_index:
            return self.before_term
        if index < self.first_index:
            raise Compacted(index)
        if index > self.last_index:
            raise Unavailable(index)
        return self.list[index - self.first_index].term

    def entries(self, low: LogIndex, high: LogIndex, bytes_max: int) -> Sequence[Entry]:
        if low < self.first_index:
            raise Compacted(low)
        if high > self.last_index + 1:
            raise Unavailable(high)
        found: list[Entry] = []
        for entry in self.list[low - self.first_index : high - self.first_index]:
            bytes_max -= entry_bytes(entry)
            if bytes_max < 0 and found:
                break
            found.append(entry)
        return found

    def write(self, entries: Sequence[Entry]) -> None:
        """Writing entry i discards everything at or after i."""
        if entries:
            assert self.first_index <= entries[0].index <= self.last_index + 1, "a gap in the log"
            del self.list[entries[0].index - self.first_index :]
            self.list.extend(entries)

    def compact(self, index: LogIndex, membership: Membership) -> None:
        """Drop everything through `index`, where `membership` is in force."""
        self.before_term = self.term(index)
        del self.list[: index - self.before_index]
        self.before_index, self.membership = index, membership

    def replace(self, meta: SnapshotMeta) -> None:
        """Replace the whole log by a snapshot."""
        self.list = []
        self.before_index, self.before_term, self.membership = meta.index, meta.term, meta.membership


class FixedTimeout(random.Random):
    """Always draw the same election timeout, so that a test decides who campaigns first."""

    def __init__(self, extra_ticks: int = 0) -> None:
        super().__init__(0)
        self.extra_ticks = extra_ticks

    def randrange(self, start: int, stop: int | None = None, step: int = 1) -> int:
        assert stop is not None
        return min(start + self.extra_ticks, stop - 1)


def terms_log(*terms: Term) -> list[Entry]:
    """Return entries 1, 2, ... of these terms, like the logs in the paper's figures."""
    return [Entry(i, term, EntryKind.COMMAND, b"%d" % i) for i, term in enumerate(terms, 1)]


def voters(*ids: NodeId) -> Membership:
    return Membership(voters=frozenset(ids))


@dataclass
class Node:
    """A core, its disk, its two queues, and what it handed out. `raw` is the core's interface, and `core` and
    `tracker` are its parts, which tests look into."""

    node_id: NodeId
    membership: Membership
    disk: MemoryLog = field(default_factory=MemoryLog)
    hard_state: HardState = HardState()
    options: Mapping[str, int] = field(default_factory=dict)
    random: random.Random = field(default_factory=FixedTimeout)
    run: int = 1
    bug: PlantedBug = NO_BUG
    state_index: LogIndex | None = None
    """Index of the state machine at the start. None: where the log begins."""
    recovering: bool = False
    """Whether the disk has the note that durable data was lost."""

    def __post_init__(self) -> None:
        self.applied: list[Entry] = []
        self.states: dict[LogIndex, list[Entry]] = {}
        """By index, the entries that a received snapshot has applied, if they are known."""
        self._boot()

    def _boot(self) -> None:
        begin = self.disk.before_index if self.state_index is None else self.state_index
        options = {"election_timeout_ticks": ELECTION_TICKS, "heartbeat_ticks": 1, **self.options}
        self.config = Config(node_id=self.node_id, run_id=self.node_id * 100 + self.run, **options)  # type: ignore[arg-type]
        self.core = self.bug.raft(
            self.config,
            log=self.disk,
            hard_state=self.hard_state,
            membership=self.membership,
            applied_index=self.applied[-1].index if self.applied else begin,
            random=self.random,
            is_recovering=self.recovering,
        )
        self.raw = self.bug.raw_node(self.core, self.bug.tracker)
        self.tracker = self.raw.acks
        self.writes: deque[StorageAppend] = deque()
        self.applies: deque[Sequence[Entry]] = deque()
        self.reads: list[ReadState] = []
        self.dropped: list[DroppedProposal] = []
        self.changes: list[ChangeAnswer] = []
        self.snapshots_wanted: list[NodeId] = []
        self.views: list[AckView] = []
        self.timers: list[Timer] = []

    @property
    def leads(self) -> bool:
        return self.core.role is Role.LEADER

    @property
    def has_ready(self) -> bool:
        assert self.core.may_have_rare_output or not self.raw._has_rare_output(), "the flag was not set"
        return self.raw.has_ready()

    def take_ready(self) -> Ready:
        """Take a Ready and queue its parts. The caller sends `messages`."""
        ready = self.raw.ready()
        if ready.append is not None:
            self.writes.append(ready.append)
        if ready.apply:
            self.applies.append(ready.apply)
        self.reads += ready.reads
        self.timers += ready.timers
        self.dropped += ready.dropped
        self.changes += ready.changes
        self.snapshots_wanted += ready.snapshots_wanted
        if ready.acks is not None:
            self.views.append(ready.acks)
        return ready

    def _write(self, append: StorageAppend) -> None:
        if append.snapshot is not None:
            self.disk.replace(append.snapshot)
            self.applied = self.states.pop(append.snapshot.index, [])
        self.disk.write(append.entries)
        if append.hard_state is not None:
            self.hard_state = append.hard_state
        if append.ends_recovery:
            self.recovering = False

    def sync(self) -> Sequence[Message]:
        """Complete the log writer's next append. Return the replies that may leave now."""
        if self.writes[0].snapshot is not None:
            while self.applies:
                self.apply()
        append = self.writes.popleft()
        self._write(append)
        self.raw.append_done(append)
        return append.replies

    def apply(self) -> Sequence[Entry]:
        """Complete the state machine's next batch."""
        entries = self.applies.popleft()
        for entry in entries:
            assert entry.index == (self.applied[-1].index if self.applied else self.disk.before_index) + 1
            self.applied.append(entry)
        self.raw.apply_done(entries[-1].index)
        return entries

    def compact(self, index: LogIndex) -> None:
        """Drop the log through `index`, which is applied."""
        assert index <= self.core.applied_index
        self.disk.compact(index, self.core.membership_at(index))

    def snapshot(self) -> SnapshotMeta:
        """Return the description of a snapshot of the present state."""
        index = self.core.applied_index
        return SnapshotMeta(index, self.core.log.term(index), self.core.membership_at(index))

    def offer(self, meta: SnapshotMeta, state: Sequence[Entry] = ()) -> bool:
        """Offer a received snapshot that has applied the entries `state`."""
        is_wanted = self.raw.offer_snapshot(meta)
        if is_wanted:
            self.states[meta.index] = list(state)
        return is_wanted

    def crash(self, surviving_writes: int = 0) -> None:
        """Lose everything except the disk, which still gets the first `surviving_writes` of the queue."""
        for _ in range(surviving_writes):
            self._write(self.writes.popleft())
        self.writes.clear()
        self.applies.clear()

    def lose(self, count: int) -> None:
        """While the node is down, its disk loses the last `count` entries, but not term and vote. The state
        machine and the commit index fall back with the log."""
        del self.disk.list[len(self.disk.list) - count :]
        self.hard_state = self.hard_state._replace(
            commit_index=min(self.hard_state.commit_index, self.disk.last_index)
        )
        del self.applied[max(0, self.disk.last_index - self.disk.before_index) :]
        self.recovering = True

    def restart(self) -> None:
        self.run += 1
        self._boot()

    # For tests of one node, which send its peers' messages themselves

    def settle(self) -> list[Message]:
        """Do everything that needs no other node; return all messages that were sent, replies included."""
        sent: list[Message] = []
        for _ in range(1000):
            if self.has_ready:
                sent += self.take_ready().messages
            elif self.writes:
                sent += self.sync()
            elif self.applies:
                self.apply()
            else:
                return sent
        raise AssertionError("the core is never done: a busy loop")

    def give(self, message: Message) -> None:
        """Step the core, without taking a Ready."""
        self.raw.step(message)

    def give_tick(self) -> None:
        self.raw.tick()

    def report(self, event: Report) -> None:
        self.raw.report(event)

    def step(self, *messages: Message) -> list[Message]:
        """Take in `messages`, then settle."""
        for message in messages:
            self.give(message)
        return self.settle()

    def fire_timers(self) -> list[Message]:
        """Let all requested timers fire, then settle."""
        while self.timers:
            self.raw.timer_fired(self.timers.pop(0))
        return self.settle()

    def tick(self, count: int = 1) -> list[Message]:
        sent = []
        for _ in range(count):
            self.give_tick()
            sent += self.settle()
        return sent

    def log_terms(self) -> list[Term]:
        log = self.core.log
        return [log.term(index) for index in range(log.first_index, log.last_index + 1)]
