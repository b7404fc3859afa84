"""Counters of a node."""

from dataclasses import dataclass


@dataclass(slots=True)
class NodeStats:
    """Counters since the node started. They never decrease."""

    turns: int = 0
    """Iterations of the driver's loop."""
    ticks: int = 0
    ticks_skipped: int = 0
    """Ticks dropped because the event loop was blocked for too long."""

    proposals: int = 0
    proposal_batches: int = 0
    proposals_repeated: int = 0
    """Proposals that were provably lost, and retried."""
    proposals_expired: int = 0
    proposals_skipped: int = 0
    """Proposals whose outcome is unknown because a snapshot was installed over them."""
    reads: int = 0
    read_batches: int = 0
    reads_expired: int = 0

    log_writes: int = 0
    """Batches of appends that were given to the log. Each syncs at most once."""
    log_entries: int = 0
    """log_entries / log_writes is the size of a group commit."""
    log_stalls: int = 0
    """Log writes that took longer than an election timeout."""

    entries_applied: int = 0
    apply_slices: int = 0
    flushes: int = 0

    log_compactions: int = 0
    """Compactions that dropped at least one segment."""
    snapshots_sent: int = 0
    snapshots_resumed: int = 0
    """Transfers that resumed where an earlier attempt was interrupted."""
    snapshots_failed: int = 0
    """Failed attempts to send a snapshot."""
    snapshots_received: int = 0
    """Snapshots received in full."""
    snapshots_installed: int = 0

    leader_changes: int = 0
    """Times that this node learned of a leader."""
    proposals_shed: int = 0
    """Proposals rejected early because they could not have been applied before their deadline."""
