"""Runs a member of a Raft group: the event loop around the core, and the callers that wait for its results.

Read node.py first: every public method of `Node`, startup and shutdown. Then driver.py, the loop itself. A
write goes through proposals.py, log_writer.py and applier.py, a linearizable read through reads.py. Beside
them are acks/ (semi-sync acknowledgements), snapshots/ and membership/.
"""
