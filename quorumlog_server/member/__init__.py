"""A member of the cluster: what `quorumlog serve` runs, from its settings to its clean shutdown."""
