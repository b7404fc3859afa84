"""A client of the coordinator, and the rendering of its responses: for `quorumlog tx` and the demos."""
