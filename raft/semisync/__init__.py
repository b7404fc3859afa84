"""Callers that wait for more members than a majority (the ack policy), or for the leader alone.

Raft works without this package. It takes part in the driver's loop as a plugin. The core tracks the members'
progress, and holds commits back (raft/core/acks).

plugin.py        connects the waiting writes to the driver
waits.py         applied writes that wait for acknowledgements; verdict.py decides when they end
requests.py      what one write may ask for
health.py        whether writes are meeting the policy, for operators; stats.py has the counters
leader_acks.py   writes that the leader acknowledges alone. A plugin of its own
"""
