"""Records calls and their responses for `quorumlog check-history`."""
