"""The profile of a simulated run: its faults and its workload, chosen at random from the seed.

This is swarm testing (Groce et al., ISSTA 2012). A run with every fault at a medium rate hides bugs, because
faults mask each other: a cluster that is always partitioned never commits any data for a crash to lose. Each
seed therefore enables a random subset of the faults, and picks an intensity for each.

Rates are given as the mean interval between two faults, in ticks; 0 disables the fault.
"""

from dataclasses import dataclass, replace
from random import Random

from raft.testing.faults.environment import NO_FAULTS, EnvironmentFaults, draw_environment, draw_lasting
from raft.testing.world.clock import TICK, Time

ENVIRONMENT_SHARE = 0.4
"""Share of the seeds that have environment faults (environment.py)."""

LOST_DATA_SHARE = 0.3
OLDER_DISKS_SHARE = 0.3
"""Shares of the fixed-membership seeds in which disks lose synced data (lost_data.py) or are rolled back."""

GROWN_SHARE = 0.4
"""Share of the seeds with replaced disks whose clusters start with one member."""

RESUMED_SHARE = 0.3
"""Share of the seeds in which snapshot transfers are often interrupted and resumed."""

ACKS_SHARE = 0.25
"""Share of the seeds that have ack policies (actors/ack_operator.py)."""

THIN_LINKS_SHARE = 0.15
PRIORITIES_SHARE = 0.2
"""Shares of the seeds whose links have limited bandwidth, and in which members get priorities."""

FOLLOWER_COMMIT_SHARE = 0.85
"""Share of the seeds that leave follower commit on."""

OVERLOAD_SHARE = 0.1
"""Share of the fixed-membership seeds whose main fault is an overloaded disk or link."""

LASTING_SHARE = 0.6
"""Share of the seeds in which a minority of the nodes is never repaired (lasting.py)."""


@dataclass(frozen=True, slots=True)
class NetworkFaults:
    """Link behaviour. Probabilities are per message."""

    drop: float = 0.0
    duplicate: float = 0.0
    delay_min: Time = 10
    delay_max: Time = 100
    slow: float = 0.0
    """Probability that a message is delayed by up to `slow_max` more, and so may arrive in a later term."""
    slow_max: Time = 0
    in_order: bool = True
    """Whether a link preserves message order, like a TCP stream."""
    cut_in_flight: bool = True
    """Whether a partition also drops in-flight messages."""
    bytes_per_tick: int = 0
    """The bandwidth of each link for entries and proposals; 0 for no limit. Heartbeats overtake them."""

    def without_faults(self) -> NetworkFaults:
        """Return the same links without faults, for the liveness phase."""
        return NetworkFaults(delay_min=self.delay_min, delay_max=self.delay_max)


@dataclass(frozen=True, slots=True)
class CoreSettings:
    """The limits and timing of raft.core.config.Config that a seed draws (nodes/settings.py)."""

    election_timeout_ticks: int = 10
    heartbeat_ticks: int = 1
    append_bytes_max: int = 1 << 20
    inflight_messages_max: int = 64
    uncommitted_bytes_max: int = 64 << 20
    apply_bytes_max: int = 1 << 20
    apply_inflight_bytes_max: int = 8 << 20
    pre_vote: bool = True
    check_quorum: bool = True


@dataclass(frozen=True, slots=True)
class SnapshotSettings:
    """Log retention settings and snapshot transfer faults."""

    segment_bytes: int = 8 * 1024
    flush_share: float = 0.1
    """Probability that a state machine flushes after applying entries."""
    compacts: bool = False
    log_bytes_max: int = 0
    crash_at_step: float = 0.0
    """Probability of a crash after each step of installing a snapshot. It is a tenth of this after a flush, a
    compaction, or a received chunk."""
    lose_state: float = 0.0
    """Probability that a node with a compacted log has lost its state when it restarts."""
    chunk_bytes: int = 8
    """Chunk size of the simulator's own machine: 8 splits a small state into many chunks, and 100 yields
    one."""
    frame_delay_max: Time = 0
    """Maximum extra delay of a chunk on top of the link delay, so that newer data can overtake a snapshot."""
    break_pipe: float = 0.0
    """Probability, for each frame, that the connection of a snapshot transfer breaks."""
    keep_ticks_max: float = 0.0
    """Maximum time that both sides keep a partial transfer after an interruption."""
    unsolicited_ticks: float = 0.0
    """Mean interval between snapshots sent from one random node to another, whether it needs one or not. The
    core must handle any snapshot from any sender."""


@dataclass(frozen=True, slots=True)
class MembershipSettings:
    spares: int = 0
    """The number of nodes that may join besides the initial voters. A removed node never rejoins."""
    change_ticks: float = 0.0
    """Mean interval between requests to change the membership."""
    transfer_ticks: float = 0.0
    """Mean interval between requests to transfer leadership."""
    learners_max: int = 1
    explicit: float = 0.0
    """Probability that a joint configuration must be left by an explicit request."""
    non_strict: float = 0.0
    """Probability that a request skips the check that the cluster keeps its quorum."""
    join_ticks_max: float = 0.0
    """Maximum delay between adding a member and starting it."""
    linger_ticks_max: float = 0.0
    """Maximum time that a removed member keeps running."""
    only_grows: bool = False
    """Whether the only changes are adding all spares as voters, one by one (GrowthOperator)."""

    @property
    def is_fixed(self) -> bool:
        return not self.change_ticks and not self.transfer_ticks


@dataclass(frozen=True, slots=True)
class AckFaults:
    """Settings for the ack policy operator (actors/ack_operator.py)."""

    change_ticks: float = 0.0
    """Mean interval between requests to change the policy or labels."""
    is_permanent: bool = False
    """Whether the first policy is permanent and uses before_apply."""
    replicas: int = 0
    """The number of other members that the permanent policy requires; 0 for all."""


@dataclass(frozen=True, slots=True)
class Profile:
    """All parameters that a seed determines before its first step."""

    voters: int
    core: CoreSettings
    network: NetworkFaults
    codec: bool
    """Whether messages pass through the wire format."""
    batching: float
    """Probability that a node waits briefly for more input before it takes a Ready."""
    clock_skew: float
    """The maximum fraction by which a node's ticks are too long. Each node picks its own value."""
    write_delay_max: Time
    apply_delay_max: Time
    crash_ticks: float
    crash_all: float
    """Probability that a crash hits all nodes simultaneously."""
    crash_in_write: float
    """Probability that a crash occurs during the node's next disk operations."""
    crash_after_event: float
    """Probability of a crash shortly after a vote, an election or a commit, where most bugs surface."""
    cut_after_event: float
    """Probability that a node is partitioned from the others shortly after an election or a commit."""
    down_ticks_max: float
    keep_state: float
    """Probability that the last flushed state survives a restart."""
    partition_ticks: float
    partition_length_ticks: float
    pause_ticks: float
    pause_length_ticks: float
    slow_disk_ticks: float
    disk_error_ticks: float
    """Mean interval between writes or syncs that fail, which terminates the node's process."""
    campaign_ticks: float
    """Mean interval between forced campaigns."""
    clients: int
    keys: int
    think_ticks_max: float
    timeout_ticks: float
    read_share: float
    compare_share: float
    padding_bytes_max: int
    snapshots: SnapshotSettings = SnapshotSettings()
    membership: MembershipSettings = MembershipSettings()
    environment: EnvironmentFaults = NO_FAULTS
    refusals: bool = True
    """Whether members may get reports of refused connections (refused_connections.py)."""
    lose_data: float = 0.0
    """Probability that a starting node has lost the tail of its log (lost_data.py)."""
    older_disks: float = 0.0
    """Probability that a node starts with an older copy of its disk, or an empty one (replaced_disks.py). If
    it is above 0, some nodes also start for the first time long after the others."""
    acks: AckFaults = AckFaults()
    priority_ticks: float = 0.0
    """Mean interval between requests to change a member's priority."""
    stop_ticks: float = 0.0
    """Mean interval between graceful stops of a node."""
    detect_cut: float = 0.5
    """Probability that a sender detects that a message cannot reach its destination."""
    follower_commit: bool = True
    orders_proposals: bool = True
    """Two raft.NodeConfig options. The store disables `orders_proposals`."""

    @property
    def has_ack_operator(self) -> bool:
        """Whether an operator sets policies or labels."""
        return bool(self.acks.change_ticks or self.priority_ticks)


def draw_profile(random: Random) -> Profile:
    """Return a random profile. On a given commit, it depends only on the state of `random`."""

    def draw_optional(probability: float, low: float, high: float) -> float:
        """Return a log-uniform value from `low` to `high` with the given probability, and otherwise 0."""
        on, size = random.random() < probability, random.random()
        return low * (high / low) ** size if on else 0.0

    profile = Profile(
        voters=random.choices((1, 2, 3, 4, 5), weights=(2, 2, 50, 4, 42))[0],
        core=_draw_core(random),
        network=_draw_network(random),
        codec=random.random() < 0.5,
        batching=random.choice((0.0, 0.0, 0.3, 0.9)),
        clock_skew=draw_optional(0.4, 0.01, 0.3),
        write_delay_max=int(TICK * random.choice((0.02, 0.1, 0.5, 2.0))),
        apply_delay_max=int(TICK * random.choice((0.01, 0.05, 0.5, 3.0))),
        crash_ticks=draw_optional(0.75, 8, 150),
        crash_all=draw_optional(0.5, 0.02, 0.4),
        crash_in_write=draw_optional(0.6, 0.1, 0.8),
        crash_after_event=draw_optional(0.5, 0.01, 0.3),
        cut_after_event=draw_optional(0.4, 0.01, 0.3),
        down_ticks_max=random.choice((0.2, 2.0, 10.0, 40.0)),
        keep_state=random.choice((0.0, 0.5, 1.0)),
        partition_ticks=draw_optional(0.65, 8, 100),
        partition_length_ticks=random.choice((4.0, 20.0, 80.0)),
        pause_ticks=draw_optional(0.35, 15, 150),
        pause_length_ticks=random.choice((2.0, 15.0, 40.0)),
        slow_disk_ticks=draw_optional(0.3, 20, 150),
        disk_error_ticks=draw_optional(0.25, 15, 150),
        campaign_ticks=draw_optional(0.35, 10, 100),
        clients=random.choice((1, 2, 3, 4, 6)),
        keys=random.choice((1, 2, 3)),
        think_ticks_max=random.choice((0.3, 1.0, 3.0, 8.0)),
        timeout_ticks=random.choice((6.0, 20.0, 60.0)),
        read_share=random.choice((0.2, 0.4, 0.6)),
        compare_share=random.choice((0.0, 0.2, 0.4)),
        padding_bytes_max=random.choice((0, 0, 40, 400)),
        stop_ticks=random.choice((0.0, 0.0, 20.0, 60.0)),
    )
    kind = random.random()
    if kind < 0.18:
        profile = with_short_lived_leaders(profile, random)
    elif kind < 0.36:
        profile = _with_stale_leaders(profile, random)
    elif kind < 0.46:
        profile = _with_voter_restarts(profile, random)
    profile = replace(profile, snapshots=_draw_snapshots(random))
    if kind >= 0.80:
        profile = draw_short_logs(profile, random)
    elif kind >= 0.75:
        profile = with_diverging_logs(profile, random)
    elif kind >= 0.71:
        profile = _with_lost_states(profile, random)
    return _draw_optional_faults(profile, random)


def _draw_optional_faults(profile: Profile, random: Random) -> Profile:
    """Add the faults that only some seeds have. Append new faults, to keep other seeds' runs stable."""
    if random.random() < 0.5:
        profile = replace(profile, membership=_draw_membership(random))
        kind = random.random()
        if kind < 0.25:
            profile = with_concurrent_changes(profile, random)
        elif kind < 0.75:
            profile = _with_successful_changes(profile, random)
    if random.random() < ENVIRONMENT_SHARE:
        profile = replace(profile, environment=draw_environment(random))
    if random.random() < LASTING_SHARE:
        profile = replace(profile, environment=replace(profile.environment, lasting=draw_lasting(random)))
    if profile.membership.is_fixed and random.random() < LOST_DATA_SHARE:
        profile = with_data_loss(profile, random)
    acks = draw_acks(random) if random.random() < ACKS_SHARE else AckFaults()
    profile = _draw_older_disks(replace(profile, acks=acks), random)
    if random.random() < THIN_LINKS_SHARE:
        profile = with_thin_links(profile, random)
    if random.random() < PRIORITIES_SHARE:
        profile = replace(profile, priority_ticks=random.choice((5.0, 30.0)))
    if random.random() < RESUMED_SHARE:
        profile = _with_resumed_snapshots(profile, random)
    if profile.older_disks and random.random() < GROWN_SHARE:
        profile = with_growth_from_one(profile, random)
    profile = replace(
        profile,
        follower_commit=random.random() < FOLLOWER_COMMIT_SHARE,
        orders_proposals=random.random() < 0.5,
        detect_cut=random.choice((0.0, 0.5, 0.5, 0.5)),
    )
    if profile.membership.is_fixed and random.random() < OVERLOAD_SHARE:
        profile = random.choice((_with_overloaded_disks, _with_overloaded_links))(
            _with_stable_leaders(profile)
        )
    return profile


def _with_stable_leaders(profile: Profile) -> Profile:
    """Disable leader faults, since a node reacts to overload only after several election timeouts."""
    return replace(
        profile,
        voters=3,
        core=CoreSettings(election_timeout_ticks=6),
        network=NetworkFaults(),
        crash_ticks=0.0,
        crash_after_event=0.0,
        cut_after_event=0.0,
        stop_ticks=0.0,
        partition_ticks=0.0,
        pause_ticks=0.0,
        disk_error_ticks=0.0,
        campaign_ticks=0.0,
        write_delay_max=TICK // 8,
        think_ticks_max=0.3,
        timeout_ticks=20.0,
    )


def _with_overloaded_disks(profile: Profile) -> Profile:
    """Slow the disks down, so that leaders transfer leadership."""
    return replace(profile, slow_disk_ticks=20.0, clients=3)


def _with_overloaded_links(profile: Profile) -> Profile:
    """Provoke load shedding: many clients write over low-bandwidth links."""
    network = replace(profile.network, bytes_per_tick=100)
    return replace(
        profile, network=network, clients=24, timeout_ticks=60.0, read_share=0.1, padding_bytes_max=400
    )


def with_thin_links(profile: Profile, random: Random) -> Profile:
    """Let large writes queue up on low-bandwidth links."""
    network = replace(profile.network, bytes_per_tick=random.choice((30, 100, 500)))
    return replace(profile, network=network, padding_bytes_max=400)


def _with_resumed_snapshots(profile: Profile, random: Random) -> Profile:
    """Provoke resumed snapshots: many chunks, frequent interruptions, and long-lived partial transfers."""
    snapshots = replace(
        profile.snapshots, chunk_bytes=8, break_pipe=random.choice((0.03, 0.1)), keep_ticks_max=40.0
    )
    return replace(profile, snapshots=snapshots)


def draw_acks(random: Random) -> AckFaults:
    return AckFaults(
        change_ticks=random.choice((10.0, 30.0, 100.0)),
        is_permanent=random.random() < 0.5,
    )


def with_data_loss(profile: Profile, random: Random) -> Profile:
    """Enable the loss of synced data. Its effects show when other nodes are down, partitioned or
    rejoining."""
    lose_data, crash_ticks = random.choice((0.2, 0.5, 0.9)), random.choice((15.0, 40.0))
    # Losing a log's tail may invalidate the state. If logs were compacted past each in-flight snapshot, a
    # member that also needs the later entries would need new snapshots forever.
    snapshots = replace(profile.snapshots, log_bytes_max=max(profile.snapshots.log_bytes_max, 2000))
    return replace(
        profile, lose_data=lose_data, crash_ticks=profile.crash_ticks or crash_ticks, snapshots=snapshots
    )


def _draw_older_disks(profile: Profile, random: Random) -> Profile:
    is_eligible = profile.membership.is_fixed and not profile.lose_data
    return (
        with_disk_rollbacks(profile, random)
        if is_eligible and random.random() < OLDER_DISKS_SHARE
        else profile
    )


def with_disk_rollbacks(profile: Profile, random: Random) -> Profile:
    """Enable the replacement of disks with older copies. Its effects also show when other nodes are down."""
    return replace(with_data_loss(profile, random), lose_data=0.0, older_disks=random.choice((0.2, 0.5, 0.9)))


def with_growth_from_one(profile: Profile, random: Random) -> Profile:
    """Grow a cluster from one member, then give that member an empty disk or a backup from when it was the
    only member. A node that starts from either disk bootstraps the same cluster again.

    The cluster grows quickly, and its clients fail over quickly.
    """
    profile = with_disk_rollbacks(profile, random)
    # A lone member could never recover a lost state.
    snapshots = replace(profile.snapshots, lose_state=0.0)
    return replace(
        profile,
        voters=1,
        core=replace(profile.core, election_timeout_ticks=6, heartbeat_ticks=1),
        membership=MembershipSettings(
            spares=random.choice((2, 2, 4)), change_ticks=random.choice((3.0, 8.0)), only_grows=True
        ),
        older_disks=0.9,
        crash_ticks=random.choice((0.0, 40.0)),
        crash_all=0.0,
        down_ticks_max=2.0,
        partition_ticks=0.0,
        pause_ticks=0.0,
        slow_disk_ticks=0.0,
        write_delay_max=min(profile.write_delay_max, TICK // 10),
        clients=3,
        think_ticks_max=1.0,
        timeout_ticks=6.0,
        snapshots=snapshots,
        environment=NO_FAULTS,
        acks=AckFaults(),
        priority_ticks=0.0,
    )


def with_short_lived_leaders(profile: Profile, random: Random) -> Profile:
    """Provoke the paper's Figure 8: leaders fail right after an election or a commit, and entries are
    replicated one by one, so that log tails from many terms conflict."""
    core = replace(
        profile.core,
        election_timeout_ticks=6,
        heartbeat_ticks=1,
        append_bytes_max=1,
        inflight_messages_max=random.choice((1, 2)),
    )
    network = replace(profile.network, delay_min=100, delay_max=800, slow=0.0, drop=0.0, cut_in_flight=True)
    return replace(
        profile,
        voters=random.choice((3, 5)),
        core=core,
        network=network,
        crash_ticks=0.0,
        crash_after_event=random.choice((0.0, 0.0, 0.1)),
        cut_after_event=random.choice((0.3, 0.5, 0.7)),
        partition_ticks=0.0,
        partition_length_ticks=40.0,
        down_ticks_max=random.choice((2.0, 15.0)),
        pause_ticks=0.0,
        write_delay_max=TICK // 10,
        think_ticks_max=3.0,
    )


def _with_stale_leaders(profile: Profile, random: Random) -> Profile:
    """Provoke stale reads: leaders are cut off for a long time without noticing, and clients stay with
    them."""
    core = replace(profile.core, check_quorum=random.random() < 0.2, election_timeout_ticks=6)
    return replace(
        profile,
        voters=random.choice((3, 5)),
        core=core,
        network=replace(profile.network, delay_max=min(profile.network.delay_max, 800)),
        crash_ticks=0.0,
        crash_after_event=0.0,
        partition_ticks=random.choice((20.0, 40.0)),
        partition_length_ticks=80.0,
        clients=6,
        keys=1,
        think_ticks_max=3.0,
        timeout_ticks=20.0,
        read_share=0.5,
    )


def _with_voter_restarts(profile: Profile, random: Random) -> Profile:
    """Provoke double votes: many candidates in one term, and voters that crash after the vote and restart
    before the election ends."""
    core = replace(profile.core, pre_vote=False, check_quorum=False, election_timeout_ticks=10)
    return replace(
        profile,
        voters=random.choice((3, 5)),
        core=core,
        network=replace(profile.network, delay_min=100, delay_max=random.choice((800, 2500))),
        crash_after_event=random.choice((0.1, 0.4)),
        cut_after_event=random.choice((0.0, 0.3)),
        down_ticks_max=random.choice((0.2, 1.0)),
        write_delay_max=TICK // 20,
        campaign_ticks=random.choice((2.0, 5.0)),
    )


def draw_short_logs(profile: Profile, random: Random) -> Profile:
    """Provoke snapshots: logs of a few entries, and nodes that fall much further behind."""
    core = replace(
        profile.core,
        election_timeout_ticks=random.choice((6, 10)),
        # Without check_quorum, an isolated leader keeps appending, and its log diverges.
        check_quorum=random.random() < 0.5,
    )
    # Messages are delayed or lost, but snapshots use separate streams and are not.
    network = replace(
        profile.network,
        delay_min=10,
        delay_max=random.choice((100, 500)),
        drop=random.choice((0.0, 0.2)),
        slow=random.choice((0.0, 0.3)),
        slow_max=5 * TICK,
    )
    snapshots = replace(
        _draw_snapshots(random),
        compacts=True,
        segment_bytes=1024,
        log_bytes_max=random.choice((0, 0, 2000)),
        unsolicited_ticks=random.choice((0.0, 3.0)),
        lose_state=random.choice((0.0, 0.1, 0.5, 0.5)),
        flush_share=random.choice((0.3, 1.0)),
    )
    return replace(
        profile,
        voters=random.choice((3, 3, 5)),
        core=core,
        network=network,
        write_delay_max=random.choice((TICK // 10, TICK // 10, 2 * TICK)),
        apply_delay_max=TICK // 10,
        crash_ticks=random.choice((0.0, 30.0)),
        crash_after_event=0.0,
        cut_after_event=0.0,
        partition_ticks=random.choice((15.0, 30.0)),
        partition_length_ticks=random.choice((15.0, 40.0)),
        down_ticks_max=random.choice((2.0, 30.0)),
        clients=random.choice((3, 6)),
        think_ticks_max=random.choice((0.3, 1.0)),
        timeout_ticks=random.choice((6.0, 20.0, 200.0, 200.0)),
        campaign_ticks=random.choice((0.0, 8.0, 15.0)),
        read_share=random.choice((0.2, 0.4)),
        padding_bytes_max=random.choice((40, 400)),
        snapshots=snapshots,
    )


def with_diverging_logs(profile: Profile, random: Random) -> Profile:
    """Provoke log conflicts: an isolated leader keeps appending, and first learns of its successor from
    a snapshot that ends in the middle of its log."""
    core = replace(profile.core, election_timeout_ticks=6, check_quorum=False)
    network = replace(
        profile.network, delay_min=10, delay_max=60, drop=0.0, slow=0.4, slow_max=4 * TICK, in_order=True
    )
    snapshots = replace(
        profile.snapshots, chunk_bytes=100, frame_delay_max=1, break_pipe=0.0, unsolicited_ticks=2.0
    )
    return replace(
        profile,
        voters=random.choice((3, 5)),
        core=core,
        network=network,
        write_delay_max=TICK // 20,
        apply_delay_max=TICK // 20,
        crash_ticks=0.0,
        crash_after_event=0.0,
        cut_after_event=random.choice((0.05, 0.2)),
        partition_ticks=0.0,
        partition_length_ticks=30.0,
        pause_ticks=0.0,
        clients=6,
        think_ticks_max=0.3,
        timeout_ticks=3.0,
        read_share=0.1,
        snapshots=snapshots,
    )


def _with_lost_states(profile: Profile, random: Random) -> Profile:
    """Provoke lost states: disks are so slow that a state arrives before the log entries that it covers are
    durable."""
    profile = draw_short_logs(profile, random)
    snapshots = replace(
        profile.snapshots,
        lose_state=0.5,
        crash_at_step=random.choice((0.0, 0.1)),
        chunk_bytes=100,
        frame_delay_max=1,
        break_pipe=0.0,
    )
    return replace(profile, crash_ticks=20.0, write_delay_max=2 * TICK, snapshots=snapshots)


def with_concurrent_changes(profile: Profile, random: Random) -> Profile:
    """Provoke the bug from the dissertation's errata (known bug 41): with an even number of voters, a leader
    is partitioned just after appending a membership change, and its successor gets a different one."""
    core = replace(profile.core, election_timeout_ticks=6, heartbeat_ticks=1)
    network = replace(
        profile.network,
        delay_min=10,
        delay_max=random.choice((100, 800)),
        drop=0.0,
        slow=0.0,
        cut_in_flight=True,
    )
    membership = replace(
        profile.membership,
        change_ticks=random.choice((2.0, 4.0)),
        transfer_ticks=0.0,
        explicit=0.0,
        non_strict=1.0,
    )
    return replace(
        profile,
        voters=random.choice((2, 4, 4, 4)),
        core=core,
        network=network,
        crash_ticks=0.0,
        crash_after_event=0.0,
        cut_after_event=random.choice((0.2, 0.4)),
        # Partitions follow each other without healing in between.
        partition_ticks=random.choice((10.0, 20.0)),
        partition_length_ticks=40.0,
        pause_ticks=0.0,
        slow_disk_ticks=0.0,
        write_delay_max=TICK // 10,
        clients=1,
        think_ticks_max=8.0,
        timeout_ticks=20.0,
        membership=membership,
    )


def _with_successful_changes(profile: Profile, random: Random) -> Profile:
    """Make membership changes likely to succeed, with a light client load and fast snapshot transfers."""
    snapshots = replace(
        profile.snapshots,
        chunk_bytes=100,
        frame_delay_max=min(profile.snapshots.frame_delay_max, TICK),
        break_pipe=min(profile.snapshots.break_pipe, 0.05),
    )
    return replace(
        profile,
        clients=random.choice((1, 2)),
        think_ticks_max=random.choice((3.0, 8.0)),
        snapshots=snapshots,
        membership=replace(profile.membership, change_ticks=random.choice((3.0, 8.0))),
    )


def _draw_membership(random: Random) -> MembershipSettings:
    return MembershipSettings(
        spares=random.choice((1, 4, 8, 16)),
        change_ticks=random.choice((4.0, 10.0, 30.0)),
        transfer_ticks=random.choice((0.0, 0.0, 10.0, 40.0)),
        learners_max=random.choice((1, 1, 3)),
        explicit=random.choice((0.0, 0.2, 0.8)),
        non_strict=random.choice((0.0, 0.5, 1.0)),
        join_ticks_max=random.choice((1.0, 10.0, 40.0)),
        linger_ticks_max=random.choice((0.0, 20.0, 100.0)),
    )


def _draw_snapshots(random: Random) -> SnapshotSettings:
    return SnapshotSettings(
        segment_bytes=random.choice((1024, 2048, 8 * 1024)),
        flush_share=random.choice((0.1, 0.3, 1.0)),
        compacts=random.random() < 0.6,
        log_bytes_max=random.choice((0, 0, 4 * 1024, 24 * 1024)),
        crash_at_step=random.choice((0.0, 0.0, 0.05, 0.2)),
        lose_state=random.choice((0.0, 0.0, 0.1, 0.5)),
        chunk_bytes=random.choice((8, 100)),
        frame_delay_max=random.choice((1, TICK // 10, TICK, 6 * TICK)),
        break_pipe=random.choice((0.0, 0.0, 0.05, 0.3)),
        keep_ticks_max=random.choice((0.0, 10.0, 40.0)),
        unsolicited_ticks=random.choice((0.0, 0.0, 3.0, 20.0)),
    )


def _draw_core(random: Random) -> CoreSettings:
    small_appends = random.random() < 0.5
    pre_vote, check_quorum = random.choices(
        ((True, True), (True, False), (False, True), (False, False)), weights=(76, 6, 6, 12)
    )[0]
    return CoreSettings(
        election_timeout_ticks=random.choice((6, 10, 10, 16)),
        heartbeat_ticks=random.choice((1, 1, 2)),
        # One entry per message: otherwise a new leader's first append carries the old entries together with
        # its own no-op, and Figure 8 can never happen.
        append_bytes_max=random.choice((1, 1, 120, 600)) if small_appends else 1 << 20,
        inflight_messages_max=random.choice((1, 2, 4, 64)),
        uncommitted_bytes_max=random.choice((400, 2000, 64 << 20, 64 << 20)),
        apply_bytes_max=random.choice((1, 500, 1 << 20)),
        apply_inflight_bytes_max=random.choice((500, 8 << 20)),
        pre_vote=pre_vote,
        check_quorum=check_quorum,
    )


def _draw_network(random: Random) -> NetworkFaults:
    low, high = random.choice(((5, 20), (10, 100), (50, 800), (200, 2500)))
    return NetworkFaults(
        drop=random.choice((0.0, 0.0, 0.01, 0.05, 0.2)),
        duplicate=random.choice((0.0, 0.0, 0.0, 0.0, 0.02, 0.2)),
        delay_min=low,
        delay_max=high,
        slow=random.choice((0.0, 0.0, 0.02, 0.1)),
        slow_max=int(TICK * random.choice((5, 30))),
        in_order=random.random() < 0.7,
        cut_in_flight=random.random() < 0.5,
    )
