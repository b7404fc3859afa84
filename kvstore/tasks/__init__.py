"""The background tasks that `quorumlog serve` runs on each member."""
