"""The background tasks that `quorumlog serve` runs on each member.

publication.py publishes this member's attributes. space.py refuses writes while a disk is full.
lease_expiry.py expires leases, and auto_compaction.py compacts history. state_comparison.py finds a member
whose state has diverged from that of the others.
"""
