"""`quorumlog cluster`: the commands of a cluster on this machine."""
