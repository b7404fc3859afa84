"""A worker: a process that claims workflows from the coordinator, and executes them.

`worker.py` holds its lease and its claims. `suspension.py` gives up the workflows that only wait, unless
`suspension_safety.py` finds a reason to keep one in memory.
"""
