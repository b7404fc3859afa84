"""Calls that are recorded with their responses, so that `quorumlog check-history` can check them."""
