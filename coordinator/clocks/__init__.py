"""Cluster-wide clocks and per-node timeouts."""
