"""Runs coordinators in one process, on virtual time, for tests and demos.

disk       the store, in memory
cluster    nodes that share it, and run the real coordinator
replicated nodes that each have a replica of it, and the faults of replication
"""
