"""Optional acknowledgement levels: more members than a majority (the ack policy), or the leader alone.

Raft works without this package. It takes part in the driver's loop as a plugin.

plugin.py        connects the ack policy to the driver
policy.py        whether a policy is met. Pure functions
tracker.py       each member's progress; may hold a commit back, or degrade the policy
waits.py         applied writes that wait for acknowledgements; verdict.py decides when they end
requests.py      what one write may ask for
reachability.py  whether the policy could be met under another leader
health.py        whether writes are meeting the policy, for operators; stats.py has the counters
leader_acks.py   writes that the leader acknowledges alone. A plugin of its own
"""
