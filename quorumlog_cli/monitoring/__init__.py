"""HTTP for probes and monitors: the paths, answers and metrics of etcd."""
