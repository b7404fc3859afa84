"""`quorumlog tx`: lets operators inspect distributed transactions and intervene."""
