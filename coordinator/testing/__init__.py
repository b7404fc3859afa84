"""Runs coordinators in one process, on virtual time, for tests and demos.

disk       the store, in memory
cluster    nodes that share it, and run the real coordinator
"""
