"""The coordinator client and response rendering for `quorumlog tx` and the demos."""
