"""Callers that wait for more members than a majority (the ack policy), or for the leader alone.

Raft works without this package. It takes part in the driver's loop as a plugin. The core tracks the members'
progress, and holds commits back (raft/core/acks).

waits.py has the writes that wait for the ack policy, and leader_acks.py those that the leader acknowledges.
"""
