"""Compares quorumlog with etcd when the members are in different zones or regions.

`relay` delays TCP connections, and `cluster` puts it between the members. `clients` generates the load, and
`summary` turns the latencies into a report. bench/README.md describes the method.
"""
