"""The output of `quorumlog configure`: a folder for each host of a cluster, and for each of its clients."""
