"""Distributed transactions: one place that knows where each of them is, and what must happen next.

Every node takes requests (`coordinator.coordinator`). One node, the executor, calls the participants
(`coordinator.execution`). Services use `quorumlog`, which imports nothing of the rest.
"""
