"""The cluster member that `quorumlog serve` runs, from its settings to its clean shutdown."""
