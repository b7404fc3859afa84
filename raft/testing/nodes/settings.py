"""Simulated node settings: the library's defaults, with smaller limits and shorter timeouts that a short run
can reach. Options not listed here are unchanged."""

from dataclasses import replace
from random import Random

from raft.core.config import MIB, Config
from raft.core.types import NodeId
from raft.runtime.config import NodeConfig
from raft.storage.directory import InitialMember
from raft.storage.log_store import LogOptions
from raft.testing.faults.profile import CoreSettings, Profile
from raft.testing.world.event_loop import TICK_S

CLUSTER_ID = 1

DATA_DIR = "/node"

LOG_BYTES_UNLIMITED = 1 << 40


def peer_url(node_id: NodeId) -> str:
    return f"http://n{node_id}:2380"


def initial_members(voters: frozenset[NodeId]) -> dict[NodeId, InitialMember]:
    return {i: InitialMember(f"n{i}", (peer_url(i),)) for i in sorted(voters)}


def draw_node_config(
    node_id: NodeId, voters: frozenset[NodeId], tick_s: float, profile: Profile, random: Random
) -> NodeConfig:
    """Draw the settings for one start of a node. `voters` are the founding members."""
    snapshots = profile.snapshots
    return NodeConfig(
        data_dir=DATA_DIR,
        node_id=node_id,
        cluster_id=CLUSTER_ID,
        members=initial_members(voters),
        name=f"n{node_id}",
        peer_urls=() if node_id in voters else (peer_url(node_id),),
        follower_commit=profile.follower_commit,
        orders_proposals=profile.orders_proposals,
        learners_max=profile.membership.learners_max,
        tick_interval_s=tick_s,
        heartbeat_ticks=profile.core.heartbeat_ticks,
        election_timeout_ticks=profile.core.election_timeout_ticks,
        command_bytes_max=16 * MIB,  # users of `check` may propose commands above the default limit
        proposals_waiting_max=random.choice((2, 1000, 1000)),
        proposal_batch_max=random.choice((1, 2, 4096)),
        proposal_window_bytes_min=1 if profile.network.bytes_per_tick else MIB,
        reads_waiting_max=random.choice((2, 1000, 1000)),
        high_water_interval_s=tick_s * random.choice((1, 3)),
        log_bytes_max=max(1, snapshots.log_bytes_max) if snapshots.compacts else LOG_BYTES_UNLIMITED,
        snapshot_stall_s=TICK_S * random.choice((10, 30, 100)),
        snapshot_keep_s=TICK_S * max(1, snapshots.keep_ticks_max),
        snapshot_retry_s=TICK_S * random.choice((0.5, 2)),
        stop_drain_s=TICK_S * random.choice((1, 10)),
    )


def core_config(base: Config, drawn: CoreSettings) -> Config:
    """Return a node's core Config, plus the limits that NodeConfig cannot set.

    A seed may also disable pre-vote or the quorum check. Both only make elections rarer, and so hide bugs.
    """
    return replace(
        base,
        append_bytes_max=drawn.append_bytes_max,
        inflight_messages_max=drawn.inflight_messages_max,
        inflight_bytes_max=max(base.inflight_bytes_max, drawn.append_bytes_max),
        uncommitted_bytes_max=drawn.uncommitted_bytes_max,
        apply_bytes_max=drawn.apply_bytes_max,
        apply_inflight_bytes_max=drawn.apply_inflight_bytes_max,
        recent_bytes_max=6 * 1024,  # so that a run of a few hundred entries reads the log from disk
        pre_vote=base.pre_vote and drawn.pre_vote,
        check_quorum=base.check_quorum and drawn.check_quorum,
    )


def log_options(base: LogOptions, segment_bytes: int) -> LogOptions:
    """Return a node's log options, with sizes so small that a few hundred entries cause rotation, cold reads
    and many records."""
    return replace(base, segment_bytes=segment_bytes, record_bytes_target=1024, prepare_bytes=2 * 1024)
