"""Raft itself, as a pure state machine: no event loop, clock, randomness, files, logging or wire format.

Read raft.py first: the whole protocol, from top to bottom. Then ready.py, the contract with the code around
it; leader.py, what only a leader does; and log.py, the entries. recovery.py is about members that lost data.
acks/ has the settings of an ack policy, which are part of a configuration. The runtime judges by them.
"""
