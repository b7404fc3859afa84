"""Writes that wait for more than a majority (the ack policy), or only for the leader.

This package is optional, and runs as a plugin in the driver's loop. The core tracks member progress and holds
back commits (raft/core/acks).

waits.py handles writes that wait for the ack policy, and leader_acks.py handles leader-only acknowledgements.
"""
