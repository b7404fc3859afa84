"""`quorumlog tx`: shows distributed transactions to operators, and lets them intervene."""
