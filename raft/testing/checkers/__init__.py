"""The checkers: they observe the events of a cluster, and raise Violation if a property is violated.

Begin with invariants.py: what must hold after each step. linearizability.py checks the answers to clients.
"""
