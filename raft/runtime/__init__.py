"""Runs a member of a Raft group: the event loop around the core, and whoever waits for its results.

Read node.py first: every public method of `Node`, the start and the end. Then driver.py, the loop itself.
A write goes through proposals.py, log_writer.py and applier.py, a linearizable read through reads.py.
Beside them are acks/ (who else has a write), snapshots/ and membership/.
"""
